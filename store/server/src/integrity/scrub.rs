//! Reads everything that is stored, slowly, so that damage is found while other copies exist.

use std::ops::ControlFlow;
use std::time::Duration;

use kijabi_base::tasks::{self, Shutdown};
use kijabi_disk::snapshot::Checkpoint;
use kijabi_disk::state::is_damage;
use kijabi_disk::wal::Wal;
use kijabi_machine::state::StateError;

use crate::replication::consensus::Applier;
use crate::store::Store;

/// Before the first pass, and between later ones, unless `--corrupt-check-time` says otherwise.
const DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(3_600);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A pause after each piece keeps a pass below 16 MiB a second.
const PIECE_BYTES: usize = 1 << 20;
const PAUSE: Duration = Duration::from_millis(62);

/// Runs until the member stops or damage is found.
pub(crate) async fn run(store: Store, wal: Wal, applier: Applier) {
    let asked = store.config().corrupt_check_interval;
    let interval = if asked.is_zero() { INTERVAL } else { asked.max(INTERVAL_MIN) };
    tokio::time::sleep(interval.min(DELAY)).await;
    loop {
        match pass(&wal, &applier, store.shutdown()).await {
            Ok(()) if wal.damage().is_some() => return,
            Ok(()) => store.metrics().condition.scrubs.inc(),
            Err(error) if is_damage(&error) => return store.condition().report_damage(error),
            Err(error) => tracing::warn!(%error, "the stored data could not be verified"),
        }
        tokio::time::sleep(interval).await;
    }
}

/// The state is read through a checkpoint, since its own cache would hide what is on the disk.
async fn pass(wal: &Wal, applier: &Applier, stop: &Shutdown) -> Result<(), StateError> {
    let (_, checkpoint) = applier.checkpoint().await?;
    let (wal, state, stop) = (wal.clone(), applier.state(), stop.clone());
    let reading = tasks::upkeep("scrub", move || {
        read_log(&wal, &stop);
        let read = read_state(&checkpoint, &stop);
        // A member that stops waits for its state, and so for the checkpoint's removal.
        drop((checkpoint, state));
        read
    });
    reading.await.unwrap_or_else(|| Err(StateError("the scrub did not run".into())))
}

/// The log itself notes what it cannot read.
fn read_log(wal: &Wal, stop: &Shutdown) {
    let (mut next, end) = (0, wal.last().map_or(0, |id| id.index + 1));
    while let Ok(entries) = wal.read(next..end, PIECE_BYTES)
        && let Some(last) = entries.last()
        && pause(stop).is_continue()
    {
        next = last.id.index + 1;
    }
}

fn read_state(checkpoint: &Checkpoint, stop: &Shutdown) -> Result<(), StateError> {
    let mut bytes = 0;
    checkpoint.read()?.scan_all(&mut |_, key, value| {
        bytes += key.len() + value.len();
        if bytes < PIECE_BYTES {
            return ControlFlow::Continue(());
        }
        bytes -= PIECE_BYTES;
        pause(stop)
    })
}

fn pause(stop: &Shutdown) -> ControlFlow<()> {
    std::thread::sleep(PAUSE);
    if stop.is_triggered() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}
