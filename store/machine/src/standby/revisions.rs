//! Applies the source's events as the transactions that they came from.
//!
//! The index has no rollback, so each revision is checked whole before its first change.

use std::collections::BTreeMap;

use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::mvccpb::{Event, KeyValue};
use kijabi_proto::standby::Revisions;

use super::{REFUSED, UNKNOWN_TTL_SECONDS, seed};
use crate::access::Access;
use crate::error::Error;
use crate::id::LeaseId;
use crate::machine::Machine;
use crate::mvcc::{KeyRange, Mvcc};
use crate::outcome::Applied;

/// Applies revisions up to the first one that contradicts the copy, and says how it does.
pub(super) fn apply(
    machine: &mut dyn Access,
    now_ms: u64,
    revisions: &Revisions,
    applied: &mut Applied,
) -> Result<Option<String>, Error> {
    let (state, mut staged) = (machine.state(), Vec::new());
    for number in 0..revisions.parts {
        staged.extend(seed::read_part(&*state, number)?.events);
    }
    let changes: Option<Vec<_>> = staged.iter().chain(&revisions.events).map(change).collect();
    let changes = changes.ok_or(REFUSED)?;
    let revisions = || changes.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision);
    let mut numbered = (machine.mvcc.revision() + 1..).zip(revisions());
    if !numbered.all(|(next, changes)| changes[0].kv.mod_revision == next) {
        return Err(REFUSED);
    }
    for changes in revisions() {
        if let Some(KeyValue { key, mod_revision, .. }) = contradiction(&machine.mvcc, changes) {
            let key = key.escape_ascii();
            return Ok(Some(format!(
                "the source's change of \"{key}\" at revision {mod_revision} does not continue the copy"
            )));
        }
        write(machine, now_ms, changes, applied)?;
    }
    Ok(None)
}

struct Change<'a> {
    kv: &'a KeyValue,
    is_deletion: bool,
}

fn change(event: &Event) -> Option<Change<'_>> {
    let is_deletion = EventType::try_from(event.r#type).ok()? == EventType::Delete;
    Some(Change { kv: event.kv.as_ref().filter(|kv| !kv.key.is_empty())?, is_deletion })
}

/// The first change that deletes a missing key, or has another version or create revision than it
/// would get here.
fn contradiction<'a>(mvcc: &Mvcc, changes: &[Change<'a>]) -> Option<&'a KeyValue> {
    // A transaction may change a key twice.
    let mut changed = BTreeMap::new();
    for Change { kv, is_deletion } in changes {
        let after = (!is_deletion).then_some((kv.create_revision, kv.version));
        let before = changed.insert(&kv.key, after).unwrap_or_else(|| mvcc.generation(&kv.key));
        let put = before.map_or((kv.mod_revision, 1), |(created, version)| (created, version + 1));
        if after.map_or(before.is_none(), |after| after != put) {
            return Some(kv);
        }
    }
    None
}

fn write(
    machine: &mut dyn Access,
    now_ms: u64,
    changes: &[Change<'_>],
    applied: &mut Applied,
) -> Result<(), Error> {
    let Applied { state, events, .. } = applied;
    for lease in changes.iter().filter(|it| !it.is_deletion).map(|it| LeaseId(it.kv.lease)) {
        if lease != LeaseId::NONE && !machine.leases.contains(lease) {
            machine.leases.set_ttl(now_ms, lease, UNKNOWN_TTL_SECONDS, state);
        }
    }
    Machine::write(machine, state, events, |write| {
        for Change { kv, is_deletion } in changes {
            if *is_deletion {
                write.delete_range(KeyRange::One(&kv.key), false)?;
            } else {
                write.put(&kv.key, kv.value.clone(), LeaseId(kv.lease), false)?;
            }
        }
        Ok(())
    })
}
