//! Limits the response size of a replicated command. Every member builds the response during apply,
//! so it must fit in memory.
//!
//! The check must be deterministic and precede the first write. It therefore counts only stored
//! records, which are identical on all members.

use std::collections::vec_deque;

use kijabi_proto::etcdserverpb::request_op::Request;
use kijabi_proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use kijabi_store_base::limits::{ANSWER_BYTES_MAX, ANSWER_ROWS_UNMEASURED};

use super::path::branch;
use crate::error::Error;
use crate::mvcc::{KeyRange, Mvcc};

/// The rows and bytes charged to a response so far.
#[derive(Debug, Default)]
pub(super) struct ResponseBudget {
    rows: usize,
    bytes: u64,
}

impl ResponseBudget {
    /// Charges the reads of the branches on `path`.
    pub(super) fn txn(
        &mut self,
        mvcc: &Mvcc,
        request: &TxnRequest,
        path: &mut vec_deque::Iter<'_, bool>,
    ) -> Result<(), Error> {
        let succeeded = *path.next().expect("one decision was made for each transaction");
        for op in branch(request, succeeded) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    let plan = mvcc.plan_range(range, mvcc.revision())?;
                    self.charge(plan.row_count(), plan.bytes())?;
                }
                Some(Request::RequestPut(put)) if put.prev_kv => {
                    self.charge_range(mvcc, KeyRange::One(&put.key))?;
                }
                Some(Request::RequestDeleteRange(delete)) => self.delete(mvcc, delete)?,
                Some(Request::RequestTxn(nested)) => self.txn(mvcc, nested, path)?,
                Some(Request::RequestPut(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Charges the `prev_kv` of a delete.
    pub(super) fn delete(
        &mut self,
        mvcc: &Mvcc,
        request: &DeleteRangeRequest,
    ) -> Result<(), Error> {
        if !request.prev_kv {
            return Ok(());
        }
        self.charge_range(mvcc, KeyRange::of(&request.key, &request.range_end))
    }

    fn charge_range(&mut self, mvcc: &Mvcc, range: KeyRange<'_>) -> Result<(), Error> {
        let (rows, bytes) = mvcc.range_size(range);
        self.charge(rows, bytes)
    }

    /// Reads are free while they total only a few rows, each bounded by the request size limit.
    fn charge(&mut self, rows: usize, bytes: u64) -> Result<(), Error> {
        self.rows += rows;
        if self.rows <= ANSWER_ROWS_UNMEASURED {
            return Ok(());
        }
        self.bytes += bytes;
        if self.bytes > ANSWER_BYTES_MAX as u64 { Err(Error::AnswerTooLarge) } else { Ok(()) }
    }
}
