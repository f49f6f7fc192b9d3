//! Executes puts, deletes and transactions, and builds their responses.
//!
//! A range inside a transaction sees that transaction's writes, and after the first write its
//! header has the new revision.

use kijabi_proto::etcdserverpb::request_op::Request;
use kijabi_proto::etcdserverpb::response_op::Response;
use kijabi_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};

use super::path::{TxnPath, branch, check_lease, resolve_path};
use super::response_budget::ResponseBudget;
use crate::error::Error;
use crate::id::LeaseId;
use crate::lease::Leases;
use crate::mvcc::{KeyRange, Mvcc, RangePlan, WriteTxn};
use crate::state::{StateError, StateView};

/// Maximum keys in all ranges of a read-only transaction. A store with more keys uses its key
/// count.
const READ_KEYS_MAX: usize = 3_000_000;

fn header(revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..Default::default() }
}

/// Executes a put.
pub(crate) fn put(write: &mut WriteTxn<'_>, request: &PutRequest) -> Result<PutResponse, Error> {
    check_lease(write.machine.leases(), LeaseId(request.lease))?;
    put_checked(write, request)
}

fn put_checked(write: &mut WriteTxn<'_>, request: &PutRequest) -> Result<PutResponse, Error> {
    let mut value = request.value.clone();
    let mut lease = LeaseId(request.lease);
    if request.ignore_value || request.ignore_lease {
        let current = write.current(&request.key)?.ok_or(Error::KeyNotFound)?;
        if request.ignore_value {
            value = current.value;
        }
        if request.ignore_lease {
            lease = LeaseId(current.lease);
        }
    }
    let previous = write.put(&request.key, value, lease, request.prev_kv)?;
    let prev_kv = previous.filter(|_| request.prev_kv);
    Ok(PutResponse { header: Some(header(write.next_revision())), prev_kv })
}

/// Executes a delete.
pub(crate) fn delete_range(
    write: &mut WriteTxn<'_>,
    request: &DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Error> {
    write.pause_before(KeyRange::of(&request.key, &request.range_end));
    ResponseBudget::default().delete(write.machine.mvcc(), request)?;
    Ok(delete_checked(write, request)?)
}

fn delete_checked(
    write: &mut WriteTxn<'_>,
    request: &DeleteRangeRequest,
) -> Result<DeleteRangeResponse, StateError> {
    let range = KeyRange::of(&request.key, &request.range_end);
    let deleted = write.delete_range(range, request.prev_kv)?;
    Ok(DeleteRangeResponse {
        header: Some(header(write.revision())),
        deleted: deleted.count as i64,
        prev_kvs: deleted.previous,
    })
}

/// Executes a transaction: evaluates the compares and validates before the first write.
pub(crate) fn txn(write: &mut WriteTxn<'_>, request: &TxnRequest) -> Result<TxnResponse, Error> {
    if has_ranges(request) {
        write.machine.pause();
    }
    let mut path =
        resolve_path(write.machine.mvcc(), write.machine.leases(), request, write.revision())?;
    ResponseBudget::default().txn(write.machine.mvcc(), request, &mut path.iter())?;
    let mut response = execute(write, request, &mut path)?;
    response.header = Some(header(write.revision()));
    Ok(response)
}

/// Whether a transaction may name more than single keys.
fn has_ranges(request: &TxnRequest) -> bool {
    request.compare.iter().any(|compare| !compare.range_end.is_empty())
        || request.success.iter().chain(&request.failure).any(|op| match &op.request {
            Some(Request::RequestRange(range)) => !range.range_end.is_empty(),
            Some(Request::RequestDeleteRange(delete)) => !delete.range_end.is_empty(),
            Some(Request::RequestTxn(_)) => true,
            Some(Request::RequestPut(_)) | None => false,
        })
}

fn execute(
    write: &mut WriteTxn<'_>,
    request: &TxnRequest,
    path: &mut TxnPath,
) -> Result<TxnResponse, Error> {
    let succeeded = path.pop_front().expect("one decision was made for each transaction");
    let mut responses =
        Vec::with_capacity(request.success.len().min(branch(request, succeeded).len()));
    for op in branch(request, succeeded) {
        let response = match &op.request {
            Some(Request::RequestRange(range)) => {
                write.pause_before(KeyRange::of(&range.key, &range.range_end));
                let plan = write.machine.mvcc().plan_read(
                    write.machine.leases(),
                    range,
                    write.revision(),
                    1,
                )?;
                Some(Response::ResponseRange(plan.fetch_from(write.machine.mvcc())?))
            }
            Some(Request::RequestPut(put)) => Some(Response::ResponsePut(put_checked(write, put)?)),
            Some(Request::RequestDeleteRange(delete)) => {
                Some(Response::ResponseDeleteRange(delete_checked(write, delete)?))
            }
            Some(Request::RequestTxn(nested)) => {
                Some(Response::ResponseTxn(execute(write, nested, path)?))
            }
            None => None,
        };
        responses.push(ResponseOp { response });
    }
    // As in etcd, a nested response has an empty header.
    Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
}

/// A read-only transaction whose branch is decided and whose values are still to be fetched.
#[derive(Debug)]
pub struct TxnPlan {
    succeeded: bool,
    revision: i64,
    ranges: Vec<RangePlan>,
}

impl TxnPlan {
    /// Plans a transaction that is [`super::is_read_only`], ignoring other operations. An oversized
    /// response is rejected before its rows are listed.
    pub(crate) fn of(
        mvcc: &Mvcc,
        leases: &Leases,
        request: &TxnRequest,
        revision: i64,
    ) -> Result<Self, Error> {
        let path = resolve_path(mvcc, leases, request, revision)?;
        let succeeded = path.front().copied().unwrap_or_default();
        let ranges = branch(request, succeeded).iter().filter_map(|op| match &op.request {
            Some(Request::RequestRange(range)) => Some(range),
            _ => None,
        });
        let keys: usize = ranges.clone().map(|range| mvcc.range_count(range, revision)).sum();
        if keys > READ_KEYS_MAX.max(mvcc.key_count()) {
            return Err(Error::AnswerTooLarge);
        }
        let count = ranges.clone().count();
        let ranges = ranges
            .map(|range| mvcc.plan_read(leases, range, revision, count))
            .collect::<Result<_, _>>()?;
        Ok(Self { succeeded, revision, ranges })
    }

    /// The plans of its ranges, in their order.
    pub fn into_ranges(self) -> Vec<RangePlan> {
        self.ranges
    }

    /// Bytes of the records that will be read.
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(RangePlan::bytes).sum()
    }

    /// How many rows will be read at most.
    pub fn row_count(&self) -> usize {
        self.ranges.iter().map(RangePlan::row_count).sum()
    }

    /// Reads the values. On `Err(Compacted)` a concurrent compaction has invalidated the plan: plan
    /// again.
    pub fn fetch(self, state: &dyn StateView) -> Result<TxnResponse, Error> {
        let responses = self
            .ranges
            .into_iter()
            .map(|plan| {
                let response = Some(Response::ResponseRange(plan.fetch(state)?));
                Ok(ResponseOp { response })
            })
            .collect::<Result<_, Error>>()?;
        Ok(TxnResponse {
            header: Some(header(self.revision)),
            succeeded: self.succeeded,
            responses,
        })
    }
}
