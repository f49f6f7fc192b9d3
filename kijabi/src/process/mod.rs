//! Process-level support for all commands: the runtime, signals, logging and the terminal.

pub(crate) mod component;
pub(crate) mod logging;
mod long_polls;

use std::sync::OnceLock;

use anyhow::Context as _;
use kijabi_common::tasks::Shutdown;
use kijabi_common::terminal::say;

/// Set when the program starts.
pub(crate) static COMMIT: OnceLock<&str> = OnceLock::new();

/// The abbreviated commit of this build.
pub(crate) fn commit() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}

/// The release and the commit, as `--version` shows them.
pub(crate) fn version() -> &'static str {
    static VERSION: OnceLock<String> = OnceLock::new();
    VERSION.get_or_init(|| format!("{} ({})", env!("CARGO_PKG_VERSION"), commit()))
}

/// Runs a command until it ends or a signal arrives. Running it again completes it.
pub(crate) async fn interruptible(
    signal: Shutdown,
    command: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    tokio::select! {
        ended = command => ended,
        () = signal.wait() => anyhow::bail!("interrupted; run the same command again to continue"),
    }
}

/// Asks a question on the terminal; an error unless the answer is yes.
pub(crate) fn confirm(command: &str, warning: &str) -> anyhow::Result<()> {
    say(format_args!("[{command}] {warning}"));
    say(format_args!("[{command}] Are you sure you want to proceed? [y/N]: "));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("cannot read the answer")?;
    anyhow::ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "aborted {command} operation");
    Ok(())
}

/// Reports a step of a takeover that the API has refused. The command goes on, because the pod of a
/// webhook may need a machine that has yet to join.
pub(crate) fn postpone(what: &str, why: &str) {
    say(format_args!("[takeover] WARNING: {what}; run this command again later: {why}"));
}
