//! Read-only transactions. Small ones run inline, without waiting for large reads.

use kijabi_machine::{Caller, Error as MachineError, Machine};
use kijabi_proto::etcdserverpb::{RequestOp, TxnRequest, TxnResponse, request_op};
use kijabi_store_base::limits::{RANGE_INLINE_BYTES_MAX, RANGE_INLINE_ROWS_MAX};
use tonic::Response;

use super::{DeferredReads, PLAN_ATTEMPTS_MAX, RangeReader};
use crate::base::error::Error;

impl RangeReader {
    /// Runs a read-only transaction. For a large response, the keys are in the replacement body.
    pub(in crate::service) async fn txn(
        &self,
        caller: &Caller,
        request: &TxnRequest,
    ) -> Result<Response<TxnResponse>, Error> {
        for _ in 0..PLAN_ATTEMPTS_MAX {
            let result = match self.evaluate(caller, request) {
                Ok((response, None)) => Ok(Response::new(response)),
                Ok((response, Some(deferred))) => {
                    // Boxed, because write transactions share this future's size.
                    Box::pin(self.read_authorized(deferred.read(response.clone()), response)).await
                }
                Err(error) => Err(error),
            };
            if !matches!(result, Err(Error::Machine(MachineError::Compacted))) {
                return result;
            }
        }
        Err(MachineError::Compacted.into())
    }

    /// Runs the transaction, without its ranges if they are large.
    fn evaluate(
        &self,
        caller: &Caller,
        request: &TxnRequest,
    ) -> Result<(TxnResponse, Option<DeferredReads>), Error> {
        let machine = self.machine.read();
        machine.permit_txn(caller, request)?;
        let rows = rows(&machine, &request.success).max(rows(&machine, &request.failure));
        let small =
            (rows <= RANGE_INLINE_ROWS_MAX).then(|| machine.txn_read(request)).transpose()?;
        let (plan, deferred) = match small {
            Some(plan) if plan.bytes() <= RANGE_INLINE_BYTES_MAX => (plan, None),
            _ => {
                let mut request = request.clone();
                let deferred = DeferredReads::extract(&mut request);
                (machine.txn_read(&request)?, Some(deferred))
            }
        };
        let (state, revision) = (machine.state(), machine.revision());
        drop(machine);
        Ok((
            TxnResponse { header: Some((self.header)(revision)), ..plan.fetch(&*state)? },
            deferred,
        ))
    }
}

/// How many rows the plan of a branch lists at most.
fn rows(machine: &Machine, branch: &[RequestOp]) -> usize {
    let rows = branch.iter().map(|op| match &op.request {
        Some(request_op::Request::RequestRange(range)) => machine.range_count(range),
        _ => 0,
    });
    rows.sum()
}
