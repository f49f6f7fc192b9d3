//! Gives the room of compacted revisions back to the file system.
//!
//! A compaction first takes more room, because it writes a marker for each row that it deletes.
//! RocksDB drops both only when it rewrites their files, and a full store gets no writes to cause that.

use std::time::Duration;

use kijabi_common::{clock, tasks};
use kijabi_machine::state::Table;

use crate::base::disk_space::{Level, Rewrite};
use crate::base::ledger::{Demand, Purpose, Reservation};
use crate::replication::consensus::Applier;
use crate::store::Store;

/// Between attempts.
const INTERVAL: Duration = Duration::from_secs(1);
/// Until the disk is full, a defragmentation is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 10;
/// The markers of a deleted row, in two column families.
const MARKER_BYTES: u64 = 64;
/// Markers may take a segment divided by this without finding room. Other writers leave that much.
const OVERDRAFT_DIVISOR: u64 = 16;

/// Reserves the output of a defragmentation, which runs one job at a time. `None` if it does not fit.
pub(crate) async fn reserve(store: &Store, applier: &Applier) -> Option<Rewrite> {
    let output = async {
        let (state, machine) = (applier.state(), store.serializable().shared());
        let measuring = tasks::blocking(move || {
            let job = state.work_space().ok()?.job;
            // It writes only what is in use, which includes the rows of views and of a staged seed.
            let kept = machine.live_bytes() + state.uncompressed_bytes(Table::Cluster).ok()?;
            Some(if machine.views().has_outdated() { job } else { job.min(kept) })
        });
        measuring.await.ok().flatten().unwrap_or(u64::MAX).max(1)
    };
    store.space().reserve_rewrite(output).await
}

/// Rewrites all files of the state.
pub(crate) async fn run(applier: &Applier, room: Rewrite) -> Result<(), tokio::task::JoinError> {
    let state = applier.state();
    let rewriting = tasks::blocking(move || {
        state.compact_files();
        drop(room);
    });
    rewriting.await
}

/// Whether it has run.
async fn run_if_useful(store: &Store, applier: &Applier) -> bool {
    // A job that meets damage stops all writes.
    if store.node().machine.views().has_outdated() || !store.health().is_repair_source() {
        return false;
    }
    let Some(room) = reserve(store, applier).await else { return false };
    let started = clock::now();
    let _ = run(applier, room).await;
    tracing::info!(took = ?started.elapsed(), "defragmented, because the disk is low on space");
    true
}

/// Defragments a short disk after each compaction. Runs until the member stops.
pub(super) async fn reclaim(store: &Store, applier: &Applier) {
    let (space, mut reclaimed) = (store.space(), 0);
    loop {
        space.reached(Level::Short).await;
        let compacted = store.serializable().read().compaction_finished();
        let started = clock::now();
        if compacted > reclaimed && run_if_useful(store, applier).await {
            reclaimed = compacted;
            let pause = PAUSE_FACTOR * started.elapsed();
            let _ = tokio::time::timeout(pause, space.reached(Level::Full)).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The room for the markers of one compaction.
#[derive(Default)]
pub(super) struct Markers {
    /// Bytes that found no room, since the last defragmentation.
    overdrawn: u64,
}

impl Markers {
    /// Waits until a step of so many rows may run. A compaction is the way out of a full disk, so it
    /// gets an overdraft, and then frees what it has deleted so far.
    pub(super) async fn reserve(
        &mut self,
        store: &Store,
        applier: &Applier,
        rows: usize,
    ) -> Option<Reservation> {
        let (space, bytes) = (store.space(), MARKER_BYTES.saturating_mul(rows as u64));
        loop {
            let room = space.reserve_if_possible(Demand { purpose: Purpose::Upkeep, bytes }).await;
            if room.is_some() {
                return room;
            }
            if self.overdrawn < store.config().wal_file_bytes / OVERDRAFT_DIVISOR {
                self.overdrawn = self.overdrawn.saturating_add(bytes);
                return space.try_reserve(Demand { purpose: Purpose::Essential, bytes });
            }
            if run_if_useful(store, applier).await {
                self.overdrawn = 0;
            } else {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }
}
