//! Looks for cheap evidence that a source does not continue the archive's last chain. Without any,
//! `proof.rs` still has to show that it does.

use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::rng;
use kijabi_proto::standby::Record;
use kijabi_store_client::{self as source, Connection, FirstEvent, Follower, Head, Seen};

use crate::format::{Header, Mark, Segment, fingerprint_of};
use crate::index::Index;
use crate::snapshot::Taken;

/// For each 1,000 revisions that etcd sends to a watcher, it reads all the remaining ones, and its
/// writes wait meanwhile. Beyond this many, a gap does less harm.
const ETCD_BACKLOG_MAX: i64 = 250_000;
/// A smaller step back only costs the marks until the clock has caught up.
const CLOCK_STEP_MS_MAX: u64 = 5_000;
const REPEAT_TIMEOUT: Duration = Duration::from_secs(120);

/// Why a chain cannot go on.
#[derive(Clone, Debug)]
pub(super) enum Break {
    /// The history may be the same, but a part of it cannot be had.
    Gap(String),
    /// The source has another history, so a new timeline begins.
    Restored(String),
}

impl Break {
    /// The source no longer has all that follows `revision`.
    pub(super) fn compacted(revision: i64) -> Self {
        Self::Gap(format!("the source has compacted revision {}", revision + 1))
    }
}

/// A promoted standby has its source's cluster id and revisions, but a Raft log of its own.
pub(super) fn note_promotion(last: &mut Header, promoted_by: u64) {
    if last.promoted_by != promoted_by {
        last.promoted_by = promoted_by;
        last.raft_index = 0;
    }
}

/// A store that was made from its source's last snapshot has the same revisions under another cluster
/// id, as on the way back to etcd. Returns the break that holds unless that is proven.
pub(super) fn assume_succession(last: &mut Header, head: &Head) -> Option<Break> {
    let replaced = contradiction(last, head).filter(|_| head.cluster_id != last.cluster_id)?;
    last.cluster_id = head.cluster_id;
    last.raft_index = 0;
    Some(replaced)
}

/// Whether an etcd was restored since `last`. Until its first restore, its log has an entry for each
/// revision.
fn has_new_log(last: &Header, head: &Head) -> bool {
    last.raft_index >= last.revision.unsigned_abs()
        && head.raft_index.is_some_and(|it| it < head.revision.unsigned_abs())
}

/// The revisions after the chain's last one.
type Resumed = Result<Follower, Break>;

/// What a linearizable read of the source tells against the chain.
pub(super) fn contradiction(last: &Header, head: &Head) -> Option<Break> {
    if let Err(why) = head.check_continues(Seen { revision: last.until.revision, ..last.seen() }) {
        return Some(Break::Restored(format!("the source was restored or replaced: {why}")));
    }
    let has_gone_back = head.time_ms + CLOCK_STEP_MS_MAX < last.until.asked_ms;
    has_gone_back.then(|| Break::Gap("the archiver's clock went back".into()))
}

/// `record` is `None` for an etcd. `noted` is what an earlier connection has found of this chain.
pub(super) async fn check(
    link: &Connection,
    head: Head,
    record: Option<&Record>,
    index: &Index,
    last: &Header,
    noted: Option<Break>,
) -> anyhow::Result<Resumed> {
    let (revision, gap) = (last.revision, |why: String| Ok(Err(Break::Gap(why))));
    // No read is older than these events.
    let known = Header { until: Mark { revision, ..last.until }, ..last.clone() };
    if let Some(found) = contradiction(&known, &head) {
        return Ok(Err(found));
    }
    if record.is_some_and(|it| it.forced > revision) {
        return Ok(Err(Break::Restored("the source was promoted by force".into())));
    }
    if let Some(found) = noted {
        return Ok(Err(found));
    }
    let is_compacted = link.compacted_above(revision).await?.is_some();
    let is_far_ahead = head.revision - revision > ETCD_BACKLOG_MAX && record.is_none();
    if (is_compacted || is_far_ahead) && record.is_none() && has_new_log(last, &head) {
        let why = "the source was restored: it has more revisions than its Raft log has entries";
        return Ok(Err(Break::Restored(why.into())));
    }
    if is_compacted {
        return Ok(Err(Break::compacted(revision)));
    }
    if is_far_ahead {
        return gap(format!("{} revisions are too many to ask of etcd", head.revision - revision));
    }
    let first_row = last.first_row;
    let first = if first_row != 0 && link.compacted_above(revision - 1).await?.is_none() {
        FirstEvent::Known(Box::new(move |event| fingerprint_of(event) == first_row))
    } else {
        FirstEvent::Unknown
    };
    // A standby that was seeded from an etcd before 3.6 refuses a watch at the compacted revision.
    let mut revisions = if record.is_some_and(|it| it.watchable > revision) {
        link.follow_after(revision).await?
    } else {
        link.follow(revision, first)
    };
    let confirmed = tokio::time::timeout(REPEAT_TIMEOUT, revisions.confirm()).await;
    match confirmed.context("the source's watch is silent")? {
        Err(why @ source::Error::Restored(_)) => return Ok(Err(Break::Restored(why.to_string()))),
        confirmed => confirmed?,
    }
    if last.sequence < index.end() {
        return gap(format!("{} is damaged", Segment::name(index.end())));
    }
    if index.snapshots.keys().any(|it| it.chain == last.chain && it.sequence > last.sequence + 1) {
        return gap(format!("the segments after {} are missing", Segment::name(last.sequence)));
    }
    Ok(Ok(revisions))
}

/// The header of a new chain's first segment.
pub(super) fn first_header(
    head: Head,
    index: &Index,
    ended: Option<(&Header, Break)>,
    taken: &Taken,
) -> Header {
    let (facts, known) = (&taken.facts, || index.snapshots.keys());
    let sequence = known().map(|it| it.sequence).fold(index.end() + 1, u64::max);
    let (archived_ms, keep_ms) =
        ended.as_ref().map_or((0, 0), |it| (it.0.archived_ms, it.0.keep_ms));
    let endings = ended.as_ref().map(|it| it.0.endings.clone()).unwrap_or_default();
    let (timeline, horizon, reason) = match ended {
        Some((last, Break::Restored(why))) => (last.timeline + 1, last.horizon, why),
        Some((last, Break::Gap(why))) => {
            let rows = [facts.asked_row, last.first_row];
            if facts.raised > last.revision || (!rows.contains(&0) && rows[0] != rows[1]) {
                (last.timeline + 1, last.horizon, "the source was restored".to_owned())
            } else {
                (last.timeline, last.horizon, why)
            }
        }
        None if index.segments.is_empty() && sequence == 1 => (1, sequence, String::new()),
        None => {
            let timeline = known().map(|it| it.timeline).max().unwrap_or(0) + 1;
            let horizon = known().map(|it| it.sequence).fold(sequence, u64::min);
            (timeline, horizon, "the last segments are damaged or missing".to_owned())
        }
    };
    Header {
        sequence,
        chain: rng::positive_i64().unsigned_abs(),
        timeline,
        reason,
        horizon,
        endings,
        archived_ms,
        keep_ms,
        after: facts.revision,
        revision: facts.revision,
        first_row: facts.first_row,
        marks: vec![taken.mark],
        until: taken.mark,
        cluster_id: head.cluster_id,
        raft_index: head.raft_index.unwrap_or(0),
        compacted: facts.compacted,
        auth: taken.auth,
        ..Header::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_or_a_clock_that_went_back_ends_the_chain() {
        let until = Mark { asked_ms: 100_000, answered_ms: 100_001, revision: 9 };
        let last = Header { cluster_id: 1, raft_index: 50, until, ..Header::default() };
        let same = Head {
            cluster_id: 1,
            revision: 9,
            raft_term: 2,
            raft_index: Some(50),
            time_ms: 96_000,
        };
        for (head, is_restored) in [
            (same, None),
            (Head { raft_index: None, ..same }, None),
            (Head { time_ms: 94_000, ..same }, Some(false)),
            (Head { cluster_id: 2, ..same }, Some(true)),
            (Head { revision: 8, ..same }, Some(true)),
            (Head { revision: 20, raft_index: Some(49), ..same }, Some(true)),
        ] {
            let found = contradiction(&last, &head).map(|it| matches!(it, Break::Restored(_)));
            assert_eq!(found, is_restored, "{head:?}");
        }
    }
}
