//! Applies committed Raft entries: checks alarms and permissions, dispatches each command and
//! advances the applied index.
//!
//! A command's error is a deterministic result, identical on every member. Only a backend error
//! aborts the batch.

use std::sync::Arc;

use kijabi_proto::command::auth_change::Change;
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{AuthChange, Batch, Command, LeaseRenewMany, LeaseRevokeMany};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::AlarmType;
use kijabi_proto::standby::Role;
use kijabi_store_base::{check, holds};

use crate::access::{Access, Exclusive};
use crate::auth::Caller;
use crate::digest::checksum;
use crate::error::Error;
use crate::id::LeaseId;
use crate::machine::Machine;
use crate::meta;
use crate::mvcc::{KeyRange, STEPS_PER_PAUSE, WriteTxn};
use crate::outcome::{Applied, Outcome, RevisionEvents};
use crate::quota::quota_cost;
use crate::state::{StateBatch, StateError};
use crate::txn;

impl Machine {
    /// Applies one log entry. `now_ms` is this member's monotonic clock, which drives lease expiry
    /// on the leader. Pass an empty batch for no-op and membership entries, to advance the applied
    /// index.
    ///
    /// After `Err` the in-memory index may be ahead of the backend: the member must stop, and all
    /// further entries are rejected.
    pub fn apply(
        &mut self,
        now_ms: u64,
        log_index: u64,
        term: u64,
        batch: &Batch,
    ) -> Result<Applied, StateError> {
        let applied =
            Self::apply_unpublished(&mut Exclusive(self), now_ms, log_index, term, batch)?;
        self.publish();
        Ok(applied)
    }

    /// Whether readers may run beside this entry. Keys have versions, so a reader does not see its
    /// changes; permissions, members and the compacted revision have none.
    pub fn allows_readers(batch: &Batch) -> bool {
        batch.commands.iter().all(|command| match &command.request {
            Some(Request::Auth(request)) => matches!(request.change, Some(Change::Login(_))),
            Some(
                Request::Put(_)
                | Request::DeleteRange(_)
                | Request::Txn(_)
                | Request::LeaseGrant(_)
                | Request::LeaseRevoke(_)
                | Request::LeaseRevokeMany(_)
                | Request::LeaseRenewMany(_),
            ) => true,
            _ => false,
        })
    }

    /// Shows the last entry to readers, once its batch is written.
    pub fn publish(&mut self) {
        self.published = None;
    }

    /// Like [`Machine::apply`], with pauses for readers if [`Machine::allows_readers`]. Until
    /// [`Machine::publish`], they see the keys as they were before the entry. They may see its
    /// leases early, which is safe because it is committed.
    pub fn apply_unpublished(
        machine: &mut dyn Access,
        now_ms: u64,
        log_index: u64,
        term: u64,
        batch: &Batch,
    ) -> Result<Applied, StateError> {
        if let Some(error) = &machine.poisoned {
            return Err(error.clone());
        }
        // Newer members apply this entry, so skipping it would make the replicas diverge.
        if !Self::knows(batch) {
            let what =
                format!("entry {log_index} has a command of a newer version: upgrade this member");
            return Err(machine.poisoned.insert(StateError(what)).clone());
        }
        let mut applied = Applied::default();
        let before = machine.mvcc.revision();
        let machine: &mut dyn Access =
            if Self::allows_readers(batch) { machine } else { &mut Exclusive(machine) };
        machine.published = Some((before, machine.applied_index));
        applied.outcomes.reserve_exact(batch.commands.len());
        for command in &batch.commands {
            let outcome = Self::apply_command(machine, now_ms, log_index, command, &mut applied);
            if let Err(Error::State(error)) = outcome {
                machine.poisoned = Some(error.clone());
                return Err(error);
            }
            applied.outcomes.push(outcome);
            if applied.outcomes.len().is_multiple_of(STEPS_PER_PAUSE) {
                machine.pause();
            }
        }
        let (made, told) = (machine.mvcc.revision() - before, applied.events.len() as i64);
        holds!(made == told, "entry {log_index} has events for {told} of {made} revisions");
        Self::end_entry(machine, (log_index, term), before, &mut applied);
        Ok(applied)
    }

    /// Advances the applied index and the digest. `before` is the revision before the entry.
    pub(crate) fn end_entry(
        machine: &mut dyn Access,
        (log_index, term): (u64, u64),
        before: i64,
        applied: &mut Applied,
    ) {
        // The caller writes the batch before it publishes the entry.
        machine.mvcc.end_entry();
        machine.leases.check(|key| machine.mvcc.contains(key));
        machine.applied_index = log_index;
        machine.applied_term = term;
        meta::put_i64(&mut applied.state, meta::APPLIED_INDEX, log_index.cast_signed());
        meta::put_i64(&mut applied.state, meta::APPLIED_TERM, term.cast_signed());
        if machine.mvcc.revision() != before {
            meta::put_i64(&mut applied.state, meta::REVISION, machine.mvcc.revision());
        }
        if applied.state.ops.len() > STEPS_PER_PAUSE {
            machine.pause();
        }
        let checksum = checksum(&applied.state);
        machine.digests.extend(log_index, checksum, &mut applied.state);
        machine.drop_spent_notes(&mut applied.state);
    }

    /// Whether this version supports every command in `batch`.
    pub fn knows(batch: &Batch) -> bool {
        batch.commands.iter().all(|command| match &command.request {
            Some(Request::Auth(request)) => request.change.is_some(),
            request => request.is_some(),
        })
    }

    fn apply_command(
        machine: &mut dyn Access,
        now_ms: u64,
        log_index: u64,
        command: &Command,
        applied: &mut Applied,
    ) -> Result<Outcome, Error> {
        let request = command.request.as_ref().ok_or(Error::UnknownCommand)?;
        machine.check_role(request)?;
        machine.check_alarms(request)?;
        // With auth disabled, commands carry no identity.
        if machine.auth.enabled() {
            machine.authorize(&Caller::of(command), request)?;
        }
        let Applied { state, events, auth, .. } = applied;
        match request {
            Request::Put(put) => {
                Self::write(machine, state, events, |write| txn::put(write, put)).map(Outcome::Put)
            }
            Request::DeleteRange(delete) => {
                Self::write(machine, state, events, |write| txn::delete_range(write, delete))
                    .map(Outcome::DeleteRange)
            }
            Request::Txn(request) => {
                Self::write(machine, state, events, |write| txn::txn(write, request))
                    .map(Outcome::Txn)
            }
            Request::Compaction(request) => {
                machine.mvcc.schedule_compaction(request.revision, state)?;
                Ok(Outcome::Compaction(pb::CompactionResponse { header: Some(machine.header()) }))
            }
            Request::LeaseGrant(request) => machine.lease_grant(now_ms, request, state),
            Request::LeaseRevoke(request) => {
                Self::lease_revoke(machine, LeaseId(request.id), state, events)?;
                Ok(Outcome::LeaseRevoke(pb::LeaseRevokeResponse { header: Some(machine.header()) }))
            }
            Request::LeaseRevokeMany(request) => {
                Self::lease_revoke_many(machine, now_ms, request, state, events)
            }
            Request::LeaseRenewMany(many) => Ok(Self::lease_renew(machine, now_ms, many, state)),
            Request::Alarm(request) => {
                let alarms = machine.cluster.alarm(now_ms, command.by_member, request, state);
                Ok(Outcome::Alarm(pb::AlarmResponse { header: Some(machine.header()), alarms }))
            }
            Request::Auth(request) => {
                let Some(change) = &request.change else { return Err(Error::UnknownCommand) };
                auth.extend(machine.auth.change(change, state)?);
                let header = machine.header();
                Ok(match change {
                    Change::Login(_) => Outcome::Login { header, log_index },
                    _ => Outcome::Auth(header),
                })
            }
            Request::MemberAttributes(member) => {
                machine.cluster.members.update_attributes(member, state);
                Ok(Outcome::MemberAttributes)
            }
            Request::ClusterVersionSet(request) => {
                machine.cluster.versions.set_cluster(request, state);
                Ok(Outcome::Version)
            }
            Request::DowngradeInfoSet(request) => {
                machine.cluster.versions.set_downgrade(request, state);
                Ok(Outcome::Version)
            }
        }
    }

    fn authorize(&self, caller: &Caller, request: &Request) -> Result<(), Error> {
        self.auth.permit_command(&self.leases, caller, request)?;
        if let Caller::User { auth_revision: caller_revision, .. } = *caller
            && matches!(request, Request::Put(_) | Request::DeleteRange(_))
        {
            check!(
                Auth1,
                caller_revision >= self.auth.revision(),
                "a write at auth revision {caller_revision}"
            );
        }
        Ok(())
    }

    /// Only a primary changes keys, leases or users at a client's or its own request.
    fn check_role(&self, request: &Request) -> Result<(), Error> {
        if self.standby.as_ref().is_none_or(|record| record.role() == Role::Primary) {
            return Ok(());
        }
        match request {
            Request::Auth(AuthChange { change: Some(Change::Login(_)) })
            | Request::Alarm(_)
            | Request::MemberAttributes(_)
            | Request::ClusterVersionSet(_)
            | Request::DowngradeInfoSet(_) => Ok(()),
            _ => Err(Error::NotPrimaryLessor),
        }
    }

    fn check_alarms(&self, request: &Request) -> Result<(), Error> {
        let exempt = matches!(
            request,
            Request::Alarm(_)
                | Request::Auth(_)
                | Request::MemberAttributes(_)
                | Request::LeaseRevokeMany(_)
                | Request::LeaseRenewMany(_)
                | Request::ClusterVersionSet(_)
                | Request::DowngradeInfoSet(_)
        );
        if !exempt && self.cluster.has_alarm(AlarmType::Corrupt) {
            return Err(Error::Corrupt);
        }
        if quota_cost(request) > 0 && self.cluster.has_alarm(AlarmType::Nospace) {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    /// Runs one command in a write transaction, which creates at most one revision.
    pub(crate) fn write<T>(
        mut machine: &mut dyn Access,
        state: &mut StateBatch,
        events: &mut Vec<Arc<RevisionEvents>>,
        change: impl FnOnce(&mut WriteTxn<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut write = WriteTxn::begin(&mut machine, state);
        match change(&mut write) {
            Ok(response) => {
                events.extend(write.end());
                Ok(response)
            }
            // The index now has changes that the backend will never get, which is fatal.
            Err(error) if write.has_changed() && !matches!(error, Error::State(_)) => {
                Err(StateError(format!("a command failed after its first change: {error}")).into())
            }
            Err(error) => Err(error),
        }
    }

    fn lease_grant(
        &mut self,
        now_ms: u64,
        request: &pb::LeaseGrantRequest,
        state: &mut StateBatch,
    ) -> Result<Outcome, Error> {
        let ttl = self.leases.grant(now_ms, LeaseId(request.id), request.ttl, state)?;
        let error = String::new();
        let response =
            pb::LeaseGrantResponse { header: Some(self.header()), id: request.id, ttl, error };
        Ok(Outcome::LeaseGrant(response))
    }

    fn lease_renew(
        machine: &mut dyn Access,
        now_ms: u64,
        request: &LeaseRenewMany,
        state: &mut StateBatch,
    ) -> Outcome {
        machine.leases.stamp(now_ms, request.lease_ms, state);
        let renew = |(at, id): (usize, &i64)| {
            if at.is_multiple_of(STEPS_PER_PAUSE) {
                machine.pause();
            }
            machine.leases.renew(now_ms, LeaseId(*id), state)
        };
        Outcome::LeaseRenewMany((1..).zip(&request.ids).map(renew).collect())
    }

    /// Removes a lease and deletes its keys at one revision.
    fn lease_revoke(
        machine: &mut dyn Access,
        id: LeaseId,
        state: &mut StateBatch,
        events: &mut Vec<Arc<RevisionEvents>>,
    ) -> Result<(), Error> {
        let keys = machine.leases.revoke(id, state)?;
        Self::write(machine, state, events, |write| {
            for key in keys {
                write.delete_range(KeyRange::One(&key), false)?;
            }
            Ok(())
        })
    }

    /// Revokes the leases that the leader found expired, unless they were renewed since.
    fn lease_revoke_many(
        machine: &mut dyn Access,
        now_ms: u64,
        request: &LeaseRevokeMany,
        state: &mut StateBatch,
        events: &mut Vec<Arc<RevisionEvents>>,
    ) -> Result<Outcome, Error> {
        let stamp_ms = request.lease_ms;
        machine.leases.stamp(now_ms, stamp_ms, state);
        let mut revoked = 0;
        for id in request.ids.iter().map(|id| LeaseId(*id)) {
            // Entries written by older versions have no timestamp.
            if stamp_ms != 0 && machine.leases.is_live_at(id, stamp_ms) {
                continue;
            }
            match Self::lease_revoke(machine, id, state, events) {
                Ok(()) => revoked += 1,
                Err(Error::State(error)) => return Err(error.into()),
                // Already revoked.
                Err(_) => {}
            }
        }
        Ok(Outcome::LeaseRevokeMany(revoked))
    }

    /// A header with the current revision.
    fn header(&self) -> pb::ResponseHeader {
        pb::ResponseHeader { revision: self.mvcc.revision(), ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use kijabi_proto::command::Batch;

    use super::*;
    use crate::machine::Settings;
    use crate::state::{MemoryState, StateReader, StateView, Table, VisitPair};

    /// APPLY-1: validation should prevent any failure after a command's first change. If it does
    /// not, the member must stop, because its index is ahead of the backend.
    #[test]
    fn failure_after_the_first_change_is_fatal() {
        let state = Arc::new(MemoryState::default());
        let mut machine = Machine::open(state, Settings::default()).unwrap();
        let (mut batch, mut events) = (StateBatch::default(), Vec::new());
        let rejected: Result<(), Error> =
            Machine::write(&mut Exclusive(&mut machine), &mut batch, &mut events, |_| {
                Err(Error::KeyNotFound)
            });
        assert!(matches!(rejected, Err(Error::KeyNotFound)), "nothing was changed: {rejected:?}");
        let failed: Result<(), Error> =
            Machine::write(&mut Exclusive(&mut machine), &mut batch, &mut events, |write| {
                write.put(&"k".into(), "v".into(), LeaseId::NONE, false)?;
                Err(Error::KeyNotFound)
            });
        let text = failed.unwrap_err().to_string();
        assert_eq!(
            text,
            "state read failed: a command failed after its first change: key not found"
        );
        assert!(events.is_empty(), "half a command was published");
    }

    #[test]
    fn backend_read_error_poisons_the_state_machine() {
        struct Unreadable;
        impl StateView for Unreadable {
            fn get(&self, table: Table, _: &[u8]) -> Result<Option<bytes::Bytes>, StateError> {
                if table == Table::Key {
                    Err(StateError("input/output error".into()))
                } else {
                    Ok(None)
                }
            }
            fn scan(
                &self,
                _: Table,
                _: &[u8],
                _: Option<&[u8]>,
                _: &mut VisitPair<'_>,
            ) -> Result<(), StateError> {
                Ok(())
            }
        }
        impl StateReader for Unreadable {
            fn with_view(&self, read: &mut dyn FnMut(&dyn StateView)) {
                read(self);
            }
        }
        let mut machine = Machine::open(Arc::new(Unreadable), Settings::default()).unwrap();
        let put = |value: &str| {
            let put = pb::PutRequest {
                key: "k".into(),
                value: value.to_owned().into(),
                ..Default::default()
            };
            Batch {
                commands: vec![Command { request: Some(Request::Put(put)), ..Default::default() }],
                ..Batch::default()
            }
        };
        machine.apply(0, 1, 1, &put("1")).unwrap();
        let error: Result<Applied, StateError> = machine.apply(0, 2, 1, &put("2"));
        assert_eq!(error.unwrap_err().to_string(), "state read failed: input/output error");
        assert!(machine.apply(0, 2, 1, &Batch::default()).is_err());
        assert_eq!(machine.applied_index(), 1);
        // The index alone could serve this, exposing part of the failed entry.
        let count = pb::RangeRequest { key: "k".into(), count_only: true, ..Default::default() };
        assert!(matches!(machine.range(&count), Err(Error::State(_))));
        assert!(matches!(machine.txn_read(&pb::TxnRequest::default()), Err(Error::State(_))));
    }
}
