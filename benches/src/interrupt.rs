//! Ends a run at Ctrl-C by dropping it, which kills its processes and removes their data.

use anyhow::bail;
use tokio::signal::unix::{SignalKind, signal};

/// Runs `work` until it ends or a signal asks the program to stop.
pub(crate) async fn or_signal<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        biased;
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
        _ = hangup.recv() => bail!("the terminal was closed"),
        ended = Box::pin(work) => ended,
    }
}
