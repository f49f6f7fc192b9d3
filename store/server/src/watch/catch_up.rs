//! Reads a bounded batch of MVCC history for unsynced watchers, outside the apply loop.
//!
//! A concurrent compaction may delete rows during the read, so the compacted revision is read after
//! the rows.

use std::sync::Arc;

use kijabi_common::tasks;
use kijabi_machine::state::{StateError, StateView};
use kijabi_machine::{History, HistoryLimit, read_history};
use kijabi_store_base::limits::{
    WATCH_CATCH_UP_BYTES_MAX, WATCH_CATCH_UP_REVISIONS_MAX, WATCH_PREVIOUS_BYTES_MAX,
};
use prost::Message as _;
use tokio::task::JoinHandle;

use super::range_set::RangeSet;
use crate::base::machine_lock::MachineLock;
use crate::hub::Hub;
use crate::hub::encoded::{DeferredPrevKvs, EncodedRevision};
use crate::hub::history_cache::{CacheKey, HistoryBatch};

/// Changes at most this many revisions apart are read in one scan.
const GAP_MAX: i64 = 16;

/// The history to read.
pub(super) struct HistoryQuery {
    /// The watched keys.
    pub(super) ranges: RangeSet,
    /// The first revision.
    pub(super) from: i64,
    /// The last revision.
    pub(super) to: i64,
    /// Whether any watcher needs previous values.
    pub(super) prev_kv: bool,
}

impl HistoryQuery {
    pub(super) fn cache_key(&self) -> CacheKey {
        let mut hash = self.ranges.digest();
        hash.update(&[u8::from(self.prev_kv)]);
        hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

/// Waits for a permit and runs `query` on a blocking thread, unless its result is cached.
pub(super) fn start(
    machine: Arc<MachineLock>,
    hub: Arc<Hub>,
    query: HistoryQuery,
) -> JoinHandle<Result<Arc<HistoryBatch>, StateError>> {
    tasks::spawn("watch history", async move {
        let to_error = |error: &dyn std::fmt::Display| StateError(error.to_string());
        let (key, permits) = (query.cache_key(), Arc::clone(hub.history_permits()));
        let _permit = permits.acquire().await.map_err(|error| to_error(&error))?;
        if let Some(batch) = cached(&machine, &hub, &query, key) {
            return Ok(batch);
        }
        let read = tasks::blocking(move || read_and_cache(&machine, &hub, &query, key)).await;
        read.map_err(|error| to_error(&error))?
    })
}

pub(super) fn cached(
    machine: &MachineLock,
    hub: &Hub,
    query: &HistoryQuery,
    key: CacheKey,
) -> Option<Arc<HistoryBatch>> {
    let compacted = machine.read().watchable_revision();
    hub.history_cache.lock().find(&key, query.from, compacted)
}

pub(super) fn read_and_cache(
    machine: &MachineLock,
    hub: &Hub,
    query: &HistoryQuery,
    key: CacheKey,
) -> Result<Arc<HistoryBatch>, StateError> {
    let batch = Arc::new(read(machine, query)?);
    if hub.watch_stats().streams() > 1 {
        hub.history_cache.lock().insert(key, query.from, Arc::clone(&batch));
    }
    Ok(batch)
}

fn read(machine: &MachineLock, query: &HistoryQuery) -> Result<HistoryBatch, StateError> {
    let HistoryQuery { ranges, from, to, prev_kv } = query;
    let (state, from, changed) = {
        let machine = machine.read();
        let from = machine.compacted_revision().max(*from);
        let changed =
            machine.changed_revisions(ranges.ranges(), from, WATCH_CATCH_UP_REVISIONS_MAX);
        (machine.state(), from, changed)
    };
    let History { mut revisions, next } = match changed {
        Some(changed) => read_changed(&*state, ranges, changed, (from, *to))?,
        None => scan(&*state, ranges, (from, *to), WATCH_CATCH_UP_BYTES_MAX)?,
    };
    let (plan, snapshot) = {
        let (views, machine) = (machine.views(), machine.read());
        let plan = machine.plan_previous(if *prev_kv { &revisions } else { &[] });
        let is_large = plan.bytes() > WATCH_PREVIOUS_BYTES_MAX as u64;
        (plan, is_large.then(|| Arc::new(views.take(machine.state()))))
    };
    let mut deferred = Vec::new();
    if let Some(snapshot) = snapshot {
        deferred.extend((0..revisions.len()).map(|index| DeferredPrevKvs {
            state: Arc::clone(&snapshot),
            rows: plan.rows(index).map(|(event, row, bytes)| (event, (row, bytes))).collect(),
        }));
    }
    plan.fetch(&*state, &mut revisions, if deferred.is_empty() { usize::MAX } else { 0 })?;
    let (compacted, mut deferred) = (machine.read().watchable_revision(), deferred.into_iter());
    let encoded = |events| Arc::new(EncodedRevision::with_deferred(events, deferred.next()));
    Ok(HistoryBatch { revisions: revisions.into_iter().map(encoded).collect(), next, compacted })
}

fn scan(
    state: &dyn StateView,
    ranges: &RangeSet,
    (from, to): (i64, i64),
    bytes_max: usize,
) -> Result<History, StateError> {
    let limit = HistoryLimit { revisions_max: WATCH_CATCH_UP_REVISIONS_MAX, bytes_max };
    read_history(state, from, to, limit, &|key| ranges.contains(key))
}

/// Reads only around the revisions at which the index says that the keys `changed`.
fn read_changed(
    state: &dyn StateView,
    ranges: &RangeSet,
    mut changed: Vec<i64>,
    (from, to): (i64, i64),
) -> Result<History, StateError> {
    // A full list may be truncated, so stop at its last revision.
    let to = changed.get(WATCH_CATCH_UP_REVISIONS_MAX - 1).map_or(to, |last| to.min(*last));
    // The compacted revision may hold the deletion of a key that the index no longer has.
    changed.insert(0, from);
    changed.retain(|revision| *revision <= to);
    let (mut revisions, mut budget) = (Vec::new(), WATCH_CATCH_UP_BYTES_MAX);
    for span in changed.chunk_by(|before, after| after - before <= GAP_MAX) {
        let last = span[span.len() - 1];
        let read = scan(state, ranges, (span[0], last), budget)?;
        let events = read.revisions.iter().flat_map(|revision| &revision.events);
        budget = budget.saturating_sub(events.map(|event| event.encoded_len()).sum());
        revisions.extend(read.revisions);
        if read.next <= last || budget == 0 {
            return Ok(History { revisions, next: read.next });
        }
    }
    Ok(History { revisions, next: to + 1 })
}
