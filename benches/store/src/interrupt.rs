//! Ends a run at Ctrl-C by dropping it, which kills its processes and removes their data.

use anyhow::bail;
use tokio::signal::unix::{SignalKind, signal};

/// Runs `work` until it ends or a signal asks the program to stop.
pub async fn or_signal<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) };
    tokio::select! {
        biased;
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
        Some(()) = async { hangup.as_mut()?.recv().await } => bail!("the terminal was closed"),
        ended = Box::pin(work) => ended,
    }
}

/// Whether the program runs under `nohup`, which a handler would undo.
fn ignores_hangup() -> bool {
    let status = procfs::process::Process::myself().and_then(|it| it.status());
    status.is_ok_and(|it| it.sigign & 1 == 1)
}
