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
use sha2::Digest as _;
use tokio::task::JoinHandle;

use super::coverage::Coverage;
use crate::hub::Hub;
use crate::hub::encoded::{Encoded, Unread};
use crate::hub::rounds::Round;
use crate::machine_lock::MachineLock;
use crate::view::Snapshot;

/// Changes that are no more revisions apart are read in one scan.
const GAP_MAX: i64 = 16;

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

/// Reads what is `wanted` on a thread that may block, once it is its turn, unless another stream
/// has read it.
pub(super) fn start(
    machine: Arc<MachineLock>,
    hub: Arc<Hub>,
    wanted: Wanted,
) -> JoinHandle<Result<Arc<Round>, StateError>> {
    tasks::spawn("watch history", async move {
        let failed = |error: &dyn std::fmt::Display| StateError(error.to_string());
        let subject =
            wanted.coverage.digest().chain_update([u8::from(wanted.previous)]).finalize().into();
        let _turn = hub.readings().acquire().await.map_err(|error| failed(&error))?;
        let (from, compacted) = (wanted.from, machine.read().compacted_revision());
        if let Some(round) = hub.rounds.lock().find(&subject, from, compacted) {
            return Ok(round);
        }
        let read = tasks::blocking(move || read(&machine, &wanted)).await;
        let round = Arc::new(read.map_err(|error| failed(&error))??);
        if hub.tally().streams() > 1 {
            hub.rounds.lock().keep(subject, from, Arc::clone(&round));
        }
        Ok(round)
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
    let History { mut revisions, next } = match changed {
        Some(changed) => read_changed(&*state, coverage, changed, (from, *to))?,
        None => scan(&*state, coverage, (from, *to), WATCH_CATCH_UP_BYTES_MAX)?,
    };
    let (plan, snapshot) = {
        let machine = machine.read();
        let plan = machine.plan_previous(if *previous { &revisions } else { &[] });
        let is_large = plan.bytes() > WATCH_PREVIOUS_BYTES_MAX as u64;
        (plan, is_large.then(|| Arc::new(Snapshot::of(machine.state()))))
    };
    let mut unread = Vec::new();
    if let Some(snapshot) = snapshot {
        unread.extend((0..revisions.len()).map(|at| Unread {
            state: Arc::clone(&snapshot),
            rows: plan.rows(at).map(|(event, row, bytes)| (event, (row, bytes))).collect(),
        }));
    }
    plan.fetch(&*state, &mut revisions, if unread.is_empty() { usize::MAX } else { 0 })?;
    let (compacted, mut unread) = (machine.read().compacted_revision(), unread.into_iter());
    let encoded = |events| Arc::new(Encoded::with_unread(events, unread.next()));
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
