//! `kijabi at`: runs a command with a kubeconfig that points at a past state of the cluster.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::At;
use crate::history_api::Extent;
use crate::session::{Session, prefix_at, without_content};
use crate::{kubeconfig, terminal};

pub(crate) async fn run(args: At) -> anyhow::Result<()> {
    let mut config = kubeconfig::load(&args.connection).map_err(without_content)?;
    let session = Session::from_kubeconfig(config.clone()).await?;
    let extent = Extent::fetch(&session).await?;
    let time = extent.moment(&args.time)?;
    for warning in extent.warnings(time) {
        terminal::remark(&format!("kijabi: warning: {warning}"));
    }
    for cluster in config.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        cluster.server = Some(format!("{}{}", session.server, prefix_at(time)));
    }
    let directory = private_directory()?;
    std::fs::write(directory.path().join("config"), serde_json::to_vec(&config)?)
        .context("cannot write a temporary kubeconfig")?;
    let status = supervise(&args.command, directory.path()).await?;
    directory.close().context("cannot remove the temporary kubeconfig")?;
    if status != 0 {
        std::process::exit(status);
    }
    Ok(())
}

/// A temporary directory that only this user can enter.
pub(crate) fn private_directory() -> anyhow::Result<tempfile::TempDir> {
    let mode = std::fs::Permissions::from_mode(0o700);
    let made = tempfile::Builder::new().prefix("kijabi-").permissions(mode).tempdir();
    made.context("cannot create a temporary directory")
}

/// Waits for the command even after a signal, so that the credentials are removed when it exits.
async fn supervise(command: &[OsString], directory: &Path) -> anyhow::Result<i32> {
    let (program, arguments) = command.split_first().context("no command was given")?;
    // The terminal sends these two to the command itself.
    let _ignored = (signal(SignalKind::interrupt())?, signal(SignalKind::quit())?);
    let (mut terminate, mut hangup) =
        (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let child = tokio::process::Command::new(program)
        .args(arguments)
        .env("KUBECONFIG", directory.join("config"))
        .env("KUBECACHEDIR", directory.join("cache"))
        .spawn();
    let mut child = child.with_context(|| format!("cannot run {}", program.display()))?;
    loop {
        let passed_on = tokio::select! {
            status = child.wait() => {
                let status = status?;
                return Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)));
            }
            _ = terminate.recv() => Signal::TERM,
            _ = hangup.recv() => Signal::HUP,
        };
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
            // It may have ended just now.
            _ = kill_process(pid, passed_on);
        }
    }
}
