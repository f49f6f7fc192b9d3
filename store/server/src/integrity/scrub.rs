//! Verifies everything that is stored: slowly and regularly, so that damage is found while other
//! copies exist, and at once after a read has failed.
//!
//! Only this decides that a running member's files are damaged, and it takes that back when they
//! can be read again. A damaged log needs no repair: a snapshot takes the place of its entries.

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kijabi_base::clock::{self, Instant};
use kijabi_base::tasks::{self, Shutdown};
use kijabi_disk::fault::{Fault, Kind};
use kijabi_disk::space;
use kijabi_disk::wal::Wal;

use crate::condition::{Condition, Finding, IO_ERROR_TIMEOUTS};
use crate::files::Files;
use crate::replication::consensus::{Applier, Retention};
use crate::store::Store;

/// Before the first pass, and between later ones, unless `--corrupt-check-time` says otherwise.
const DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(3_600);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Between two passes over files that are known to be damaged.
const INTERVAL_DAMAGED: Duration = Duration::from_secs(10);
/// A pause after each piece keeps a regular pass below 16 MiB a second.
const PIECE_BYTES: usize = 1 << 20;
const PAUSE: Duration = Duration::from_millis(62);

/// A sign of damage that a read or a write has met since the last call.
pub(crate) fn take_suspicion(condition: &Condition, wal: &Wal, applier: &Applier) -> Option<Fault> {
    condition.take_suspicion().or(wal.take_fault()).or(applier.state().take_fault())
}

/// Runs until the member stops.
pub(crate) async fn run(store: Store, wal: Wal, applier: Applier, retention: Retention) {
    let asked = store.config().corrupt_check_interval;
    let interval = if asked.is_zero() { INTERVAL } else { asked.max(INTERVAL_MIN) };
    let mut due = clock::now() + interval.min(DELAY);
    let scrub = Scrub { store, wal, applier, retention };
    loop {
        tokio::time::sleep(INTERVAL_MIN).await;
        let regular = async {
            tokio::time::sleep(due.saturating_duration_since(clock::now())).await;
            let verified = scrub.checkpoint(PAUSE).await.and(scrub.log(PAUSE).await);
            due = clock::now() + interval;
            verified
        };
        let verified = tokio::select! {
            fault = scrub.next_suspicion() => Err(fault),
            verified = regular => verified,
        };
        match verified {
            Ok(()) => scrub.store.metrics().condition.scrubs.inc(),
            Err(fault) if fault.is_damage() => scrub.examine(fault).await,
            Err(error) => tracing::warn!(%error, "the stored data could not be verified"),
        }
    }
}

struct Scrub {
    store: Store,
    wal: Wal,
    applier: Applier,
    retention: Retention,
}

impl Scrub {
    fn take_suspicion(&self) -> Option<Fault> {
        take_suspicion(self.store.condition(), &self.wal, &self.applier)
    }

    async fn next_suspicion(&self) -> Fault {
        loop {
            if let Some(fault) = self.take_suspicion() {
                return fault;
            }
            tokio::time::sleep(INTERVAL_MIN).await;
        }
    }

    /// Verifies the files again and again, until they can be read.
    async fn examine(&self, error: Fault) {
        tracing::warn!(%error, "a read has failed; verifying this member's files");
        let (condition, since) = (self.store.condition(), clock::now());
        condition.report(Finding::Unconfirmed(error));
        loop {
            let begun = clock::now();
            let finding = self.verify(since).await;
            condition.report(finding.clone());
            let pause = match finding {
                Finding::Sound => break,
                Finding::Unconfirmed(_) => INTERVAL_MIN,
                Finding::Damaged(_) => INTERVAL_DAMAGED.max(10 * begun.elapsed()),
            };
            tokio::time::sleep(pause).await;
            self.take_suspicion();
        }
        // The snapshot that is kept for others has files that the state has replaced since.
        if let Err(error) = self.applier.renew_snapshot().await {
            tracing::warn!(%error, "cannot renew the snapshot");
        }
    }

    /// `since` is when reads began to fail.
    async fn verify(&self, since: Instant) -> Finding {
        let patience = self.store.config().election_timeout * IO_ERROR_TIMEOUTS;
        let judge = |fault: Fault| match fault.kind() {
            Kind::Corrupt => Finding::Damaged(fault),
            Kind::Io if since.elapsed() >= patience => Finding::Damaged(fault),
            _ => Finding::Unconfirmed(fault),
        };
        let log = self.log(Duration::ZERO).await.map_err(judge);
        if let Err(unconfirmed @ Finding::Unconfirmed(_)) = log {
            return unconfirmed;
        }
        // No snapshot can replace an entry that is not applied.
        if let Err(fault) = self.unapplied_entries().await {
            return judge(fault);
        }
        // A new segment that cannot be written would stop the member, for good if it is the only one.
        let directory = Files::of(self.store.config()).wal;
        if let Err(damaged) = &log
            && space::available(&directory)
                .is_some_and(|free| free < self.store.config().wal_file_bytes / 4)
        {
            return damaged.clone();
        }
        // A checkpoint flushes, and a flush that meets a read error stops RocksDB's writes. So the
        // state is read as it is first.
        let state = self.applier.state();
        let read = match self.read(Duration::ZERO, move |pace| state.verify(pace)).await {
            Ok(()) => self.checkpoint(Duration::ZERO).await,
            failed => failed,
        };
        if let Err(Finding::Damaged(why)) = log
            && read.is_ok()
            && let Ok(index) = self.wal.rotate()
        {
            tracing::warn!(%why, "the raft log is damaged; replacing its entries with a snapshot");
            self.retention.discard(index);
        }
        read.map_or_else(judge, |()| Finding::Sound)
    }

    /// Reads the state through a checkpoint, since its own cache would hide what is on the disk.
    async fn checkpoint(&self, pause: Duration) -> Result<(), Fault> {
        let (_, checkpoint) = self.applier.checkpoint().await?;
        let state = self.applier.state();
        self.read(pause, move |pace| {
            let read = checkpoint.load().and_then(|copy| copy.verify(pace));
            // A member that stops waits for its state, and so for the checkpoint's removal.
            drop((checkpoint, state));
            read
        })
        .await
    }

    async fn log(&self, pause: Duration) -> Result<(), Fault> {
        let (wal, discarded) =
            (self.wal.clone(), Some(self.retention.discarded()).filter(|it| *it > 0));
        self.read(pause, move |pace| Ok(wal.verify(discarded, pace)?)).await
    }

    async fn unapplied_entries(&self) -> Result<(), Fault> {
        let (wal, mut next) = (self.wal.clone(), self.store.applied_index() + 1);
        self.read(Duration::ZERO, move |pace| {
            let end = wal.last().map_or(0, |id| id.index + 1);
            while let Some(last) = wal.read(next..end, PIECE_BYTES)?.last()
                && pace(PIECE_BYTES).is_continue()
            {
                next = last.id.index + 1;
            }
            Ok(())
        })
        .await
    }

    /// Runs `work` at a low priority. It tells its argument how many bytes it has read.
    async fn read(
        &self,
        pause: Duration,
        work: impl FnOnce(&mut dyn FnMut(usize) -> ControlFlow<()>) -> Result<(), Fault>
        + Send
        + 'static,
    ) -> Result<(), Fault> {
        let stop = self.store.shutdown();
        let awaited = Arc::new(());
        let mut pace = pace(pause, stop.clone(), Arc::downgrade(&awaited));
        let read = tasks::upkeep("scrub", move || work(&mut pace)).await;
        if stop.is_triggered() {
            // A pass that was cut short shows nothing.
            return std::future::pending().await;
        }
        read.unwrap_or_else(|| Err(Fault::new(Kind::Other, "the scrub did not run")))
    }
}

/// Breaks off when the member stops, or the result is no longer `awaited`.
fn pace(
    pause: Duration,
    stop: Shutdown,
    awaited: Weak<()>,
) -> impl FnMut(usize) -> ControlFlow<()> {
    let mut total = 0;
    move |bytes| {
        total += bytes;
        if total < PIECE_BYTES {
            return ControlFlow::Continue(());
        }
        total -= PIECE_BYTES;
        std::thread::sleep(pause);
        if stop.is_triggered() || awaited.strong_count() == 0 {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}
