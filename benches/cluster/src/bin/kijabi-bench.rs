//! `kijabi bench` alone: the same command line without the rest of the program, so that it builds
//! in a minute (`cargo build --release -p kijabi-benches --bin kijabi-bench`).

use std::process::ExitCode;

use clap::Parser;

/// The load generator of `kijabi bench`.
#[derive(Parser)]
#[command(name = "kijabi-bench")]
struct Arguments {
    #[command(flatten)]
    bench: kijabi_benches::Line,
}

#[tokio::main]
async fn main() -> ExitCode {
    match Arguments::parse().bench.run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
