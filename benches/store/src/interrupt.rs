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
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.and_then(|it| u64::from_str_radix(it.trim(), 16).ok()).is_some_and(|it| it & 1 == 1)
}
