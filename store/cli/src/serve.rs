//! Runs a standalone member: `kijabi store`, or the binary invoked as `etcd`.
//!
//! Invalid settings exit with code 2, and a failed start with 1.

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Context as _;
use kijabi_common::tasks::Shutdown;
use kijabi_common::terminal::say;
use kijabi_server::StartError;
use kijabi_server::config::{self, Config, Options, Parsed};
use kijabi_server::logging::LogError;

use crate::host::Host;
use crate::output::print;
use crate::{proxy, runtime};

/// Parses `arguments` and runs the store. `program` is the command name for messages.
pub(crate) fn main(host: &Host, program: &str, arguments: &[OsString]) -> ExitCode {
    if kijabi_proxy::is_for(arguments) {
        return proxy::main(program, arguments);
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
    if !dry.is_empty() && !options.standby.endpoints.is_empty() {
        eprintln!("--dry-run checks a takeover, and cannot be used with --standby-of");
        return ExitCode::from(2);
    }
    let ran = if dry.is_empty() {
        run(host, config, options)
    } else {
        runtime::run(|_| dry_run(host, config))
    };
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let start = error.downcast_ref::<StartError>();
            let is_farewell = start.is_some_and(StartError::is_farewell);
            if !is_farewell {
                kijabi_server::logging::lines::fatal(&format!("{error:#}"));
            }
            eprintln!("{} store: {error:#}", host.name);
            if is_farewell {
                return ExitCode::SUCCESS;
            }
            let usage = start.is_some_and(StartError::is_usage) || error.is::<LogError>();
            ExitCode::from(if usage { 2 } else { 1 })
        }
    }
}

async fn dry_run(host: &Host, config: Config) -> anyhow::Result<()> {
    (host.check_data_dir)(&config.data_dir)?;
    let found = kijabi_server::takeover::dry_run(&config).await;
    say(format_args!("{}", found.to_string().trim_end()));
    anyhow::ensure!(found.is_clear(), "the dry run found problems");
    Ok(())
}

fn run(host: &Host, config: Config, options: Options) -> anyhow::Result<()> {
    kijabi_server::logging::init(&config)?;
    (host.check_data_dir)(&config.data_dir)?;
    runtime::run(|shutdown| serve(config, options, shutdown))
}

/// Runs a member until it is told to stop, or stops itself.
// Differs from etcd: a stop that a signal asked for is exit code 0. etcd ends by that signal, unless
// it is the first process.
pub(crate) async fn serve(
    config: Config,
    options: Options,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    let member = tokio::select! {
        // It may wait long for the other members.
        () = shutdown.wait() => return Ok(()),
        member = kijabi_standby::start(config, options) => member?,
    };
    kijabi_server::notify::ready(std::env::var_os("NOTIFY_SOCKET").as_deref());
    let ended = tokio::select! {
        () = shutdown.wait() => Ok(()),
        ended = member.wait() => ended.context("the member stopped itself"),
    };
    // The process must not exit before the store has stopped.
    member.shutdown().await;
    ended
}
