//! The `kijabi` binary: parses the command line and starts the requested roles.
//!
//! Invoked as `etcd`, it runs `kijabi store`, which has its own parser for etcd's flags.

mod cli;
mod commands;
mod container_image;
mod demo;
mod image;
mod migrate;
mod operate;
mod process;
mod run;
mod setup;
mod testing;
mod tour;

use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

/// Runs the program.
pub fn main(commit: &'static str) -> ExitCode {
    process::COMMIT.get_or_init(|| commit);
    kijabi_store::runtime::prepare_process();
    let mut arguments = kijabi_store::arguments::take().into_iter();
    let program = arguments.next().unwrap_or_default();
    let rest: Vec<OsString> = arguments.collect();
    if let Some(code) = kijabi_store::run_store(&commands::store::HOST, Path::new(&program), &rest)
    {
        return code;
    }
    let ran = match cli::kube::linked(Path::new(&program)) {
        Some(linked) => match cli::kube::parse_linked(
            linked,
            testing::assets::with_version(Path::new(&program), rest),
        )
        .transpose()
        {
            Some(parsed) => parsed.and_then(commands::run),
            None => {
                let version = kijabi_model::version::GIT_VERSION;
                return kijabi_store::output::print(&format!("Kubernetes {version}"));
            }
        },
        None => match kijabi_inspect::plug_in(Path::new(&program), &rest) {
            Some(command) => kijabi_inspect::run(command),
            None => cli::config_file::expand(rest).and_then(cli::kube::expand).and_then(|all| {
                let all = kijabi_store::arguments::without_private_keys(all);
                commands::run(cli::kube::parse(std::iter::once(program).chain(all)))
            }),
        },
    };
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // One line, with the whole error chain.
            _ = writeln!(std::io::stderr(), "kijabi: {error:#}");
            ExitCode::from(1)
        }
    }
}
