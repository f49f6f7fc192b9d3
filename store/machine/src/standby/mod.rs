//! The commands of a standby and of a fenced store. See docs/design/standby.md.
//!
//! They have entries of their own, because the types of ordinary commands are released and cannot
//! grow. Each names the state that it continues, and is refused without effect in any other.

mod notes;
mod revisions;
mod role;
mod seed;
mod users;

use std::sync::Arc;

use kijabi_proto::command::{Batch, Command};
use kijabi_proto::etcdserverpb::CompactionResponse;
use kijabi_proto::standby::command::Change;
use kijabi_proto::standby::{self as pb, Envelope, Record, Role};
use kijabi_store_base::limits::LEASE_TTL_SECONDS_MAX;
use prost::Message as _;

pub use self::seed::rebuild;
use crate::access::{Access, Exclusive};
use crate::error::Error;
use crate::id::LeaseId;
use crate::machine::Machine;
use crate::meta;
use crate::outcome::{Applied, Outcome};
use crate::state::{StateBatch, StateError, Table};

/// The TTL of a lease that came with a key, until the source tells the real one. It is unusual,
/// because the source is asked about every lease that has it.
pub const UNKNOWN_TTL_SECONDS: i64 = 601;

/// The record's key in [`Table::Cluster`].
pub const RECORD_KEY: &[u8] = meta::STANDBY;

/// The result of a command that does not fit the store's role or state.
const REFUSED: Error = Error::NotPrimaryLessor;

/// The payload of a log entry with one command.
pub fn encode_entry(origin: u64, id: u64, change: Change) -> Vec<u8> {
    let mut payload = Batch { commands: vec![Command::default()], origin, id }.encode_to_vec();
    // The last change that a version knows is the one that it sees.
    let stand_in = matches!(change, Change::Notes(_)).then(|| Change::Halt(String::new()));
    for change in stand_in.into_iter().chain([change]) {
        Envelope { command: Some(pb::Command { change: Some(change) }) }.encode_raw(&mut payload);
    }
    payload
}

/// The command of such a payload; `None` for any other.
pub fn decode_entry(payload: bytes::Bytes) -> Option<Change> {
    Envelope::decode(payload).ok()?.command?.change
}

/// Whether readers may run beside this command, as in [`Machine::allows_readers`].
pub fn allows_readers(change: &Change) -> bool {
    matches!(change, Change::Revisions(_) | Change::Stage(_) | Change::Leases(_))
}

impl Machine {
    /// The record of a store that is or was a standby or fenced.
    pub fn standby(&self) -> Option<&Arc<Record>> {
        self.standby.as_ref()
    }

    /// The first revision of which a watch gets all events.
    pub fn watchable_revision(&self) -> i64 {
        let compacted = self.compacted_revision();
        self.standby.as_ref().map_or(compacted, |record| record.watchable.max(compacted))
    }

    /// Whether no client has ever changed it.
    pub fn is_unused(&self) -> bool {
        self.standby.is_none()
            && self.mvcc.revision() == 1
            && self.leases.ttls().next().is_none()
            && self.auth.user_names().is_empty()
            && self.auth.role_names().is_empty()
    }

    /// The create revision and the version of a live key.
    pub fn generation(&self, key: &[u8]) -> Option<(i64, i64)> {
        self.mvcc.generation(key)
    }

    /// Each lease with its granted TTL.
    pub fn lease_ttls(&self) -> impl Iterator<Item = pb::Lease> {
        self.leases.ttls().map(|(id, ttl)| pb::Lease { id: id.0, ttl })
    }

    /// Like [`Machine::apply_unpublished`]. An `Install` that [`Machine::accepts`] must be applied
    /// to the state that [`rebuild`] has made.
    pub fn apply_standby(
        machine: &mut dyn Access,
        now_ms: u64,
        (log_index, term): (u64, u64),
        change: &Change,
    ) -> Result<Applied, StateError> {
        if let Some(error) = &machine.poisoned {
            return Err(error.clone());
        }
        let mut applied = Applied::default();
        let before = machine.mvcc.revision();
        let machine: &mut dyn Access =
            if allows_readers(change) { machine } else { &mut Exclusive(machine) };
        machine.published = Some((before, machine.applied_index));
        let outcome = match change {
            Change::Notes(_) => Ok(Outcome::Version),
            _ => apply(machine, now_ms, change, &mut applied),
        };
        if let Err(Error::State(error)) = outcome {
            return Err(machine.poisoned.insert(error).clone());
        }
        applied.outcomes.push(outcome);
        Self::end_entry(machine, (log_index, term), before, &mut applied);
        if let Change::Notes(notes) = change {
            machine.set_notes(notes, &mut applied.state);
        }
        Ok(applied)
    }

    /// Whether the role and the revision allow this command.
    pub fn accepts(&self, change: &Change) -> bool {
        self.next_record(change).is_some()
    }

    fn next_record(&self, change: &Change) -> Option<Record> {
        let record = self.standby.as_deref().cloned().unwrap_or_default();
        let is_unused = matches!(change, Change::Begin(_)) && self.is_unused();
        role::next(record, change, self.mvcc.revision(), is_unused)
    }
}

fn apply(
    machine: &mut dyn Access,
    now_ms: u64,
    change: &Change,
    applied: &mut Applied,
) -> Result<Outcome, Error> {
    let mut record = machine.next_record(change).ok_or(REFUSED)?;
    let before = machine.standby.clone().unwrap_or_default();
    let compacted = machine.mvcc.compacted_revision();
    let kept = if let Change::Stage(stage) = change { stage.number } else { record.parts };
    match change {
        Change::Stage(stage) => seed::check(stage.part.as_ref().ok_or(REFUSED)?)?,
        Change::Revisions(revisions) => {
            let contradiction = revisions::apply(machine, now_ms, revisions, applied)?;
            record.halted = contradiction.unwrap_or_default();
        }
        Change::Compact(revision) => {
            machine.mvcc.schedule_compaction(*revision, &mut applied.state)?;
        }
        Change::Leases(leases) => set_leases(machine, now_ms, leases, &mut applied.state),
        Change::Users(part) => users::replace(machine, part, applied)?,
        Change::Force(revision) => machine.mvcc.raise_revision(*revision, &mut applied.state),
        _ => {}
    }
    for number in kept..before.parts {
        applied.state.delete(Table::Cluster, seed::part_key(number));
    }
    if let Change::Stage(pb::Stage { number, part: Some(part) }) = change {
        applied.state.put(Table::Cluster, seed::part_key(*number), part.encode_to_vec());
    }
    // LEASE-1: their holders could not renew them here.
    if before.role() != Role::Primary && record.role() == Role::Primary {
        machine.leases.restart_all(now_ms, &mut applied.state);
    }
    if record != *before {
        applied.state.put(Table::Cluster, RECORD_KEY, record.encode_to_vec());
        machine.standby = Some(Arc::new(record));
    }
    let has_compacted = machine.mvcc.compacted_revision() != compacted;
    // `Version` is the outcome that carries nothing.
    Ok(if has_compacted {
        Outcome::Compaction(CompactionResponse::default())
    } else {
        Outcome::Version
    })
}

fn set_leases(machine: &mut dyn Access, now_ms: u64, leases: &pb::Leases, state: &mut StateBatch) {
    for lease in &leases.granted {
        machine.leases.set_ttl(
            now_ms,
            LeaseId(lease.id),
            lease.ttl.min(LEASE_TTL_SECONDS_MAX),
            state,
        );
    }
    for id in leases.gone.iter().map(|id| LeaseId(*id)) {
        if machine.leases.keys(id).is_some_and(|keys| keys.is_empty()) {
            machine.leases.revoke(id, state).expect("the lease exists");
        }
    }
}
