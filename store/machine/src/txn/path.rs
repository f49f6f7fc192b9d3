//! Chooses a transaction's branches (etcd's `compareToPath`) and validates their operations.
//!
//! The order of the checks is part of the API, because it determines which error a client sees.

use std::collections::VecDeque;

use kijabi_proto::etcdserverpb::request_op::Request;
use kijabi_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use kijabi_store_base::limits::TXN_DEPTH_MAX;

use super::compare::evaluate_all;
use crate::error::Error;
use crate::id::LeaseId;
use crate::lease::Leases;
use crate::mvcc::Mvcc;

/// The compare results of a transaction and of those nested in its chosen branches, in execution
/// order.
pub(super) type TxnPath = VecDeque<bool>;

/// The operations of the branch taken.
pub(super) fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

/// Evaluates the compares at `revision` and validates the chosen branches.
pub(super) fn resolve_path(
    mvcc: &Mvcc,
    leases: &Leases,
    request: &TxnRequest,
    revision: i64,
) -> Result<TxnPath, Error> {
    let mut path = TxnPath::new();
    compare_to_path(mvcc, leases, request, revision, TXN_DEPTH_MAX, &mut path)?;
    check(mvcc, leases, request, revision, &mut path.iter(), &mut None)?;
    Ok(path)
}

fn compare_to_path(
    mvcc: &Mvcc,
    leases: &Leases,
    request: &TxnRequest,
    revision: i64,
    depth_left: usize,
    path: &mut TxnPath,
) -> Result<(), Error> {
    let depth_left = depth_left.checked_sub(1).ok_or(Error::TooManyOps)?;
    let succeeded = evaluate_all(mvcc, leases, &request.compare, revision)?;
    path.push_back(succeeded);
    for op in branch(request, succeeded) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            compare_to_path(mvcc, leases, nested, revision, depth_left, path)?;
        }
    }
    Ok(())
}

/// `deleted_from` is the start of an earlier open-ended delete. The RPC layer rejects a put that
/// overlaps any other delete, but takes a `range_end` of `"\0"` literally, as etcd does.
fn check<'a>(
    mvcc: &Mvcc,
    leases: &Leases,
    request: &'a TxnRequest,
    revision: i64,
    path: &mut std::collections::vec_deque::Iter<'_, bool>,
    deleted_from: &mut Option<&'a [u8]>,
) -> Result<(), Error> {
    let succeeded = *path.next().expect("one decision was made for each transaction");
    for op in branch(request, succeeded) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(mvcc, range, revision)?,
            Some(Request::RequestPut(put)) => {
                let is_deleted = deleted_from.is_some_and(|from| from <= &put.key[..]);
                if is_deleted && (put.ignore_value || put.ignore_lease) {
                    return Err(Error::KeyNotFound);
                }
                check_put(mvcc, leases, put)?;
            }
            Some(Request::RequestTxn(nested)) => {
                check(mvcc, leases, nested, revision, path, deleted_from)?;
            }
            Some(Request::RequestDeleteRange(delete)) if delete.range_end[..] == [0] => {
                let from = &delete.key[..];
                *deleted_from = Some(deleted_from.map_or(from, |old| old.min(from)));
            }
            Some(Request::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

fn check_range(mvcc: &Mvcc, range: &RangeRequest, revision: i64) -> Result<(), Error> {
    if range.revision > revision {
        return Err(Error::FutureRevision);
    }
    if range.revision != 0 && range.revision < mvcc.compacted_revision() {
        return Err(Error::Compacted);
    }
    Ok(())
}

fn check_put(mvcc: &Mvcc, leases: &Leases, put: &PutRequest) -> Result<(), Error> {
    if (put.ignore_value || put.ignore_lease) && !mvcc.contains(&put.key) {
        return Err(Error::KeyNotFound);
    }
    check_lease(leases, LeaseId(put.lease))
}

/// A put's lease, if it has one, must exist.
pub(super) fn check_lease(leases: &Leases, id: LeaseId) -> Result<(), Error> {
    if id == LeaseId::NONE || leases.contains(id) { Ok(()) } else { Err(Error::LeaseNotFound) }
}
