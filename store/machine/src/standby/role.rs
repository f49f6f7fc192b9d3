//! The transitions of the replicated record: which command is allowed when.
//!
//! Promotion is safe because of these rules: `Commit` needs `Seal` at the same revision, and neither
//! follows `Abort`.

use kijabi_proto::standby::command::Change;
use kijabi_proto::standby::promotion::Phase;
use kijabi_proto::standby::{Position, Promotion, Record, Role};

/// Covers the elections that the source held after its term was last seen, as while it stopped.
const TERM_MARGIN: u64 = 1_000;

/// The record after `change`, in a store at `revision`; `None` if it is refused.
pub(super) fn next(
    mut record: Record,
    change: &Change,
    revision: i64,
    is_unused: bool,
) -> Option<Record> {
    match (record.role(), change) {
        (Role::Primary, Change::Begin(_)) if is_unused => record.set_role(Role::Standby),
        (Role::Fenced, Change::Begin(begin)) if begin.fence == record.fence => {
            let (role, cluster_id) = (Role::Standby.into(), begin.cluster_id);
            record = Record { role, cluster_id, lifted: record.fence, ..Record::default() };
        }
        (Role::Primary, Change::Fence(token)) if ![0, record.lifted].contains(token) => {
            record.set_role(Role::Fenced);
            record.fence = *token;
        }
        (Role::Fenced, Change::Fence(token)) if *token == record.fence => {}
        (Role::Fenced, Change::Lift(token)) if *token == record.fence => {
            record.set_role(Role::Primary);
            (record.fence, record.lifted) = (0, *token);
        }
        // The fence may still be on its way.
        (Role::Primary | Role::Fenced, Change::Lift(token)) => record.lifted = *token,
        (Role::Standby, _) => {
            follow(&mut record, change, revision)
                .or_else(|| promote(&mut record, change, revision))?;
        }
        _ => return None,
    }
    Some(record)
}

fn follow(record: &mut Record, change: &Change, revision: i64) -> Option<()> {
    if !record.halted.is_empty() {
        return None;
    }
    let is_seeded = record.cluster_id != 0;
    let is_unguarded = record.promotion.as_ref().is_some_and(|it| it.has_weak_alarm);
    match change {
        // Anybody may have changed the source's users.
        Change::Install(_) | Change::Users(_) if is_unguarded => return None,
        Change::Stage(stage) if [0, record.parts].contains(&stage.number) => {
            record.parts = stage.number + 1;
        }
        Change::Install(install)
            if install.parts == record.parts
                && install.parts > 0
                && install.revision >= revision
                && (!is_seeded || install.cluster_id == record.cluster_id) =>
        {
            (record.cluster_id, record.parts, record.verified) = (install.cluster_id, 0, None);
            (record.source, record.restored) = (install.source, install.restored);
            record.watchable = install.watchable;
        }
        Change::Revisions(revisions)
            if is_seeded && [0, record.parts].contains(&revisions.parts) =>
        {
            record.parts = 0;
        }
        Change::Compact(_) | Change::Leases(_) | Change::Users(_) if is_seeded => {}
        Change::Observed(seen) if is_seeded => {
            let before = record.source.unwrap_or_default();
            record.source = Some(Position {
                raft_term: before.raft_term.max(seen.raft_term),
                raft_index: before.raft_index.max(seen.raft_index),
                current_ms: before.current_ms.max(seen.current_ms),
            });
        }
        Change::Verified(verified) if is_seeded => record.verified = Some(*verified),
        Change::Halt(reason) if !reason.is_empty() => {
            (record.halted, record.parts) = (reason.clone(), 0);
        }
        _ => return None,
    }
    Some(())
}

fn promote(record: &mut Record, change: &Change, revision: i64) -> Option<()> {
    let is_seeded = record.cluster_id != 0;
    let is_sound = is_seeded && record.halted.is_empty();
    match (change, &mut record.promotion) {
        (Change::Prepare(promotion), None) if is_sound && promotion.token != 0 => {
            record.promotion =
                Some(Promotion { phase: Phase::Fencing.into(), ..promotion.clone() });
        }
        (Change::Seal(seal), Some(promotion))
            if is_sound
                && (seal.token, seal.revision) == (promotion.token, revision)
                && promotion.phase() == Phase::Fencing =>
        {
            promotion.set_phase(Phase::Sealed);
            promotion.revision = revision;
        }
        (Change::Commit(token), Some(promotion))
            if is_sound
                && (*token, revision) == (promotion.token, promotion.revision)
                && promotion.phase() == Phase::Sealed =>
        {
            take_over(record, *token);
        }
        (Change::Abort(token), Some(promotion)) if *token == promotion.token => {
            promotion.set_phase(Phase::Aborting);
        }
        (Change::Aborted(token), Some(promotion))
            if *token == promotion.token && promotion.phase() == Phase::Aborting =>
        {
            record.aborted = if promotion.is_etcd { *token } else { 0 };
            record.promotion = None;
        }
        (Change::Force(raised), _) if is_seeded && *raised > revision => {
            take_over(record, 0);
            record.forced = *raised;
        }
        _ => return None,
    }
    Some(())
}

fn take_over(record: &mut Record, promoted_by: u64) {
    let term_offset = record.source.unwrap_or_default().raft_term.saturating_add(TERM_MARGIN);
    let Record { cluster_id, lifted, watchable, .. } = *record;
    *record =
        Record { cluster_id, term_offset, promoted_by, lifted, watchable, ..Record::default() };
}
