//! Applies the entries of an etcd member's log that its database lacks, with etcd's outcome.
//!
//! A request may fail as it did in etcd, or because older versions of etcd wrote its effect before
//! the entry's index. It must never fail for a limit or a permission that only Kijabi has. Where
//! the outcome depends on etcd's patch release, which its files do not tell, the replay stops.

use std::sync::Arc;

use bytes::Bytes;
use kijabi_disk::etcd_wal::EtcdWal;
use kijabi_disk::state::State;
use kijabi_machine::{AuthError, Caller, Error, LeaseId, Machine, Settings};
use kijabi_proto::command::auth_change::Change;
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{AuthChange, Batch, Command};
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use kijabi_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use kijabi_proto::etcdstorage::InternalRequest;
use kijabi_proto::etcdstorage::entry::Type;
use prost::Message as _;

use super::{BackupError, replay_auth};
use crate::base::ids::LogIndex;
use crate::replication::log_tail;

const DEPENDS_ON_RELEASE: &str = "some releases of etcd refuse it and others apply it";

/// The start of a request of the v2 API, by which etcd up to 3.5 also publishes its members.
#[derive(prost::Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
}

/// Applies the entries from `first` on, of a cluster at version 3.`minor`. Returns their number.
pub(super) fn replay(
    wal: &EtcdWal,
    first: LogIndex,
    state: &Arc<State>,
    minor: u64,
) -> Result<u64, BackupError> {
    let mut machine = Machine::open(Arc::clone(state) as _, Settings::default())?;
    machine.tell_previous(false);
    let mut count = 0;
    for entry in log_tail::read(first, wal.entries()) {
        let entry = entry?;
        count += 1;
        // The members of the old cluster are not the new one's.
        if entry.r#type() != Type::Normal || entry.data.is_empty() || is_v2(entry.data.clone()) {
            continue;
        }
        let abort = |reason: &str| {
            BackupError::Settings(format!(
                "entry {} of etcd's log cannot be replayed: {reason}. Let etcd apply it: start etcd \
                 again, write a key, stop it with SIGTERM, and try again",
                entry.index
            ))
        };
        let mut logged = InternalRequest::decode(entry.data.clone())
            .map_err(|_| abort("it is malformed or nested too deeply"))?;
        let header = logged.header.take().unwrap_or_default();
        let caller =
            Caller::User { name: header.username.into(), auth_revision: header.auth_revision };
        let Some(mut request) = request(logged, entry.index)? else { continue };
        let permitted = is_permitted(&machine, &caller, &request, minor);
        let mut batch = Batch::default();
        if permitted.ok_or_else(|| abort(DEPENDS_ON_RELEASE))? {
            match &mut request {
                Request::DeleteRange(delete) => delete.prev_kv = false,
                Request::Txn(txn) => strip_responses(txn),
                _ => {}
            }
            // This user exists and may do everything whenever permissions are checked.
            let root =
                Caller::User { name: "root".into(), auth_revision: machine.auth().revision() };
            batch
                .commands
                .push(root.mark(Command { request: Some(request), ..Command::default() }));
        }
        let applied = machine.apply(0, entry.index, entry.term, &batch)?;
        if let Some(Err(error)) = applied.outcomes.first()
            && let Some(request) = &batch.commands[0].request
            && let Some(reason) = divergence_risk(error, request, minor)
        {
            return Err(abort(reason));
        }
        state.write(&applied.state)?;
    }
    Ok(count)
}

fn is_v2(data: Bytes) -> bool {
    V2Request::decode(data).is_ok_and(|it| !it.method.is_empty())
}

/// `None` for one that changes no data, such as a login.
fn request(mut logged: InternalRequest, index: u64) -> Result<Option<Request>, BackupError> {
    let change = replay_auth::change(&mut logged, index)?;
    let auth = change.map(|change| Request::Auth(AuthChange { change: Some(change) }));
    Ok(auth
        .or(logged.put.map(Request::Put))
        .or(logged.delete_range.map(Request::DeleteRange))
        .or(logged.txn.map(Request::Txn))
        .or(logged.compaction.map(Request::Compaction))
        .or(logged.lease_grant.map(Request::LeaseGrant))
        .or(logged.lease_revoke.map(Request::LeaseRevoke))
        .or(logged.alarm.map(Request::Alarm)))
}

/// The check that etcd makes when it applies a request; `None` if its releases differ.
fn is_permitted(machine: &Machine, caller: &Caller, request: &Request, minor: u64) -> Option<bool> {
    if !machine.auth().enabled() {
        return Some(true);
    }
    let permits = |txn: &TxnRequest| machine.permit_txn(caller, txn).is_ok();
    let permits_op = |op| {
        permits(&TxnRequest {
            success: vec![RequestOp { request: Some(op) }],
            ..Default::default()
        })
    };
    match request {
        Request::Put(put) => Some(permits_op(Op::RequestPut(put.clone()))),
        Request::DeleteRange(delete) => Some(permits_op(Op::RequestDeleteRange(delete.clone()))),
        Request::Txn(txn) if permits(txn) => Some(true),
        Request::Txn(txn) => (minor >= 7 || !permits(&always_checked(txn))).then_some(false),
        Request::LeaseRevoke(revoke) => {
            let is_allowed =
                |caller| machine.permit_lease_renew(caller, LeaseId(revoke.id)).is_ok();
            let anonymous = Caller::User { name: "".into(), auth_revision: 0 };
            // Older releases refuse root too, if its token is older than the last change of users.
            let is_outdated =
                machine.auth().permit_range(caller, b"\0", b"") == Err(AuthError::OldRevision);
            (minor >= 6 || !is_outdated || is_allowed(caller) == is_allowed(&anonymous))
                .then(|| is_allowed(caller))
        }
        Request::Auth(_) => Some(machine.auth().permit_admin(caller).is_ok()),
        // Grants, compactions and alarms are checked before they are logged, if at all.
        _ => Some(true),
    }
}

/// The parts of a transaction that etcd checked before 3.4.42, 3.5.28 and 3.6.9 too.
fn always_checked(txn: &TxnRequest) -> TxnRequest {
    let mut txn = txn.clone();
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestPut(put)) => (put.lease, put.prev_kv) = (0, false),
            Some(Op::RequestTxn(_)) => op.request = None,
            _ => {}
        }
    }
    txn
}

/// The response is unused, and its size must not fail the writes. A range still fails the
/// transaction by its revision. The decoder has bounded the depth.
fn strip_responses(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestRange(range)) => {
                let (key, revision) = (range.key.clone(), range.revision);
                *range = RangeRequest { key, revision, count_only: true, ..Default::default() };
            }
            Some(Op::RequestPut(put)) => put.prev_kv = false,
            Some(Op::RequestDeleteRange(delete)) => delete.prev_kv = false,
            Some(Op::RequestTxn(nested)) => strip_responses(nested),
            None => {}
        }
    }
}

/// Why etcd may have applied a request that has failed here.
fn divergence_risk(error: &Error, request: &Request, minor: u64) -> Option<&'static str> {
    let is_put = |op: &RequestOp| matches!(op.request, Some(Op::RequestPut(_)));
    match (error, request) {
        // Up to 3.7.0, nested puts do not count against the quota.
        (Error::NoSpace, Request::Txn(txn))
            if !txn.success.iter().chain(&txn.failure).any(is_put) =>
        {
            Some(DEPENDS_ON_RELEASE)
        }
        // Older releases grant permissions on empty ranges.
        (
            Error::Auth(AuthError::InvalidManagement),
            Request::Auth(AuthChange { change: Some(Change::RoleGrantPermission(_)) }),
        ) if minor < 6 => Some(DEPENDS_ON_RELEASE),
        (
            Error::KeyNotFound
            | Error::Compacted
            | Error::FutureRevision
            | Error::NoSpace
            | Error::Corrupt
            | Error::LeaseNotFound
            | Error::LeaseExists
            | Error::LeaseTtlTooLarge,
            _,
        )
        | (Error::Auth(_), Request::Auth(_)) => None,
        _ => Some("it exceeds a limit of Kijabi"),
    }
}
