//! Runs `kijabi store gateway` and `kijabi store grpc-proxy`, also when the binary is invoked as
//! `etcd`.

use std::ffi::OsString;
use std::process::ExitCode;

use kijabi_proxy::{Command, Stop};

use crate::output::print;
use crate::runtime;

/// Parses `arguments` and runs a proxy. `program` is the command name for messages.
pub(crate) fn main(program: &str, arguments: &[OsString]) -> ExitCode {
    let command = match kijabi_proxy::parse(program, arguments) {
        Ok(command) => command,
        Err(Stop::Help(text)) => return print(&text),
        Err(Stop::Wrong(text)) => {
            eprintln!("{}", text.trim_end());
            return ExitCode::from(1);
        }
    };
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(1)
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    kijabi_server::logging::init(&command.logging())?;
    let ready = || kijabi_server::notify::ready(std::env::var_os("NOTIFY_SOCKET").as_deref());
    runtime::run(|shutdown| command.run(ready, shutdown))
}
