//! Runs a standalone member: `kijabi store`, or the binary invoked as `etcd`.
//!
//! Invalid settings exit with code 2, and a failed start with 1.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use kijabi_common::supervisor::OnError;
use kijabi_common::tasks::Shutdown;
use kijabi_server::StartError;
use kijabi_server::config::{self, Config, Options, Parsed};
use kijabi_server::logging::LogError;

use super::assembly::Assembly;
use crate::machine::directory::{self, Purpose};
use crate::process::component;

/// Parses `arguments` and runs the store. `program` is the command name for messages.
pub(crate) fn main(program: &str, arguments: &[OsString]) -> ExitCode {
    if kijabi_proxy::is_for(arguments) {
        return super::proxy::main(program, arguments);
    }
    let (dry, arguments): (Vec<_>, Vec<_>) = arguments.iter().partition(|it| *it == "--dry-run");
    let arguments = arguments.iter().map(|argument| argument.to_string_lossy().into_owned());
    let environment = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into()));
    let (config, options) = match config::parse_with_options(arguments, environment) {
        Ok((Parsed::Run(config), options)) => (*config, options),
        Ok((Parsed::Version, _)) => return print(config::VERSION_TEXT),
        Ok((Parsed::Help, _)) => return print(&config::help_text()),
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    match if dry.is_empty() { run(config, options) } else { component::run(|_| dry_run(config)) } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let start = error.downcast_ref::<StartError>();
            let is_farewell = start.is_some_and(StartError::is_farewell);
            if !is_farewell {
                kijabi_server::logging::lines::fatal(&format!("{error:#}"));
            }
            eprintln!("kijabi store: {error:#}");
            if is_farewell {
                return ExitCode::SUCCESS;
            }
            let usage = start.is_some_and(StartError::is_usage) || error.is::<LogError>();
            ExitCode::from(if usage { 2 } else { 1 })
        }
    }
}

pub(crate) fn print(text: &str) -> ExitCode {
    let mut out = std::io::stdout();
    // A closed pipe is not an error.
    let _ = writeln!(out, "{}", text.trim_end());
    ExitCode::SUCCESS
}

async fn dry_run(config: Config) -> anyhow::Result<()> {
    directory::check(&config.data_dir, Purpose::Store)?;
    let found = kijabi_server::takeover::dry_run(&config).await;
    print(&found.to_string());
    anyhow::ensure!(found.is_clear(), "the dry run found problems");
    Ok(())
}

fn run(config: Config, options: Options) -> anyhow::Result<()> {
    kijabi_server::logging::init(&config)?;
    directory::check(&config.data_dir, Purpose::Store)?;
    component::run(|shutdown| serve(config, options, shutdown))
}

/// Runs a member until it is told to stop, or stops itself.
// Differs from etcd: a stop that a signal asked for is exit code 0. etcd ends by that signal, unless
// it is the first process.
pub(crate) async fn serve(
    config: Config,
    options: Options,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    Assembly::run(OnError::Return, &shutdown, async |assembly| {
        let member = tokio::select! {
            // It may wait long for the other members.
            () = shutdown.wait() => return Ok(()),
            member = assembly.start_store(config, options) => member?,
        };
        kijabi_server::notify::ready(std::env::var_os("NOTIFY_SOCKET").as_deref());
        tokio::select! {
            () = shutdown.wait() => Ok(()),
            ended = member.wait() => ended.context("the member stopped itself"),
        }
    })
    .await
}
