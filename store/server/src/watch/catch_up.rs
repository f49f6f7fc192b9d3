//! Reading what late watchers have missed, off the apply path.
//!
//! Owns: one bounded round of reading, from the ring if it reaches back far enough, else from
//! history. Must not know: watch ids and responses. A newcomer's trap: rows vanish under a reader
//! when a compaction runs, so the compacted revision is read after the rows.

use std::sync::Arc;

use kijabi_base::limits::{
    WATCH_CATCH_UP_BYTES_MAX, WATCH_CATCH_UP_REVISIONS_MAX, WATCH_PREVIOUS_BYTES_MAX,
};
use kijabi_base::tasks;
use kijabi_machine::state::{StateError, StateView};
use kijabi_machine::{History, HistoryLimit, read_history};
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::coverage::Coverage;
use crate::hub::encoded::Encoded;
use crate::machine_lock::MachineLock;

/// Changes that are no more revisions apart are read in one scan.
const GAP_MAX: i64 = 16;

/// What one round read.
#[derive(Debug)]
pub(super) struct Round {
    /// The events by revision.
    pub(super) revisions: Vec<Arc<Encoded>>,
    /// The first revision that was not read.
    pub(super) next: i64,
    /// Watchers that want something below this have lost it.
    pub(super) compacted: i64,
}

/// What a round is to read.
pub(super) struct Wanted {
    /// Which keys.
    pub(super) coverage: Coverage,
    /// The first revision.
    pub(super) from: i64,
    /// The last revision.
    pub(super) to: i64,
    /// Whether anybody wants previous values.
    pub(super) previous: bool,
}

/// Reads what is `wanted` on a thread that may block, once it is its turn.
pub(super) fn start(
    machine: Arc<MachineLock>,
    readings: Arc<Semaphore>,
    wanted: Wanted,
) -> JoinHandle<Result<Round, StateError>> {
    tasks::spawn("watch history", async move {
        let failed = |error: &dyn std::fmt::Display| StateError(error.to_string());
        let _turn = readings.acquire().await.map_err(|error| failed(&error))?;
        let read = tasks::blocking(move || read(&machine, &wanted)).await;
        read.map_err(|error| failed(&error))?
    })
}

fn read(machine: &MachineLock, wanted: &Wanted) -> Result<Round, StateError> {
    let Wanted { coverage, from, to, previous } = wanted;
    let (state, from, changed) = {
        let machine = machine.read();
        let from = machine.compacted_revision().max(*from);
        let changed =
            machine.changed_revisions(coverage.ranges(), from, WATCH_CATCH_UP_REVISIONS_MAX);
        (machine.state(), from, changed)
    };
    let History { mut revisions, mut next } = match changed {
        Some(changed) => read_changed(&*state, coverage, changed, (from, *to))?,
        None => scan(&*state, coverage, (from, *to), WATCH_CATCH_UP_BYTES_MAX)?,
    };
    // Differs from etcd: it reads any amount of previous values into one response.
    let bytes_max = if *previous { WATCH_PREVIOUS_BYTES_MAX } else { 0 };
    let compacted = loop {
        let (plan, compacted) = {
            let machine = machine.read();
            (machine.plan_previous(&revisions), machine.compacted_revision())
        };
        let left_out = plan.fetch(&*state, &mut revisions, bytes_max)?;
        if !previous || left_out == 0 {
            break compacted;
        }
        if revisions.len() == 1 {
            tracing::warn!(
                left_out,
                "one revision has too many bytes of previous values for a watch"
            );
            break compacted;
        }
        // The later half is left to the next round.
        next = revisions.split_off(revisions.len() / 2)[0].revision;
    };
    let encoded = |events| Arc::new(Encoded::new(Arc::new(events)));
    Ok(Round { revisions: revisions.into_iter().map(encoded).collect(), next, compacted })
}

fn scan(
    state: &dyn StateView,
    coverage: &Coverage,
    (from, to): (i64, i64),
    bytes_max: usize,
) -> Result<History, StateError> {
    let limit = HistoryLimit { revisions_max: WATCH_CATCH_UP_REVISIONS_MAX, bytes_max };
    read_history(state, from, to, limit, &|key| coverage.contains(key))
}

/// Reads only around the revisions at which the index says that the keys `changed`.
fn read_changed(
    state: &dyn StateView,
    coverage: &Coverage,
    mut changed: Vec<i64>,
    (from, to): (i64, i64),
) -> Result<History, StateError> {
    // Beyond a full list, nothing is known.
    let to = changed.get(WATCH_CATCH_UP_REVISIONS_MAX - 1).map_or(to, |last| to.min(*last));
    // The compacted revision may hold the deletion of a key that the index no longer has.
    changed.insert(0, from);
    changed.retain(|revision| *revision <= to);
    let (mut revisions, mut room) = (Vec::new(), WATCH_CATCH_UP_BYTES_MAX);
    for span in changed.chunk_by(|before, after| after - before <= GAP_MAX) {
        let last = span[span.len() - 1];
        let read = scan(state, coverage, (span[0], last), room)?;
        let events = read.revisions.iter().flat_map(|revision| &revision.events);
        room = room.saturating_sub(events.map(|event| event.encoded_len()).sum());
        revisions.extend(read.revisions);
        if read.next <= last || room == 0 {
            return Ok(History { revisions, next: read.next });
        }
    }
    Ok(History { revisions, next: to + 1 })
}
