//! Transactions that only read. A small one is answered at once, whatever else is being read.

use kijabi_base::limits::{RANGE_INLINE_BYTES_MAX, RANGE_INLINE_ROWS_MAX};
use kijabi_machine::{Caller, Error as MachineError, Machine};
use kijabi_proto::etcdserverpb::{RequestOp, TxnRequest, TxnResponse, request_op};
use tonic::Response;

use super::{Deferred, PLANS_MAX, Reader};
use crate::error::Error;

impl Reader {
    /// Reads with a transaction that holds ranges only. The message of a large answer has no keys.
    pub(in crate::service) async fn txn(
        &self,
        caller: &Caller,
        request: &TxnRequest,
    ) -> Result<Response<TxnResponse>, Error> {
        for _ in 0..PLANS_MAX {
            let answer = match self.decide(caller, request) {
                Ok((response, None)) => Ok(Response::new(response)),
                Ok((response, Some(deferred))) => {
                    // In a box: transactions that write share this future's size.
                    Box::pin(self.permitted(deferred.read(response.clone()), response)).await
                }
                Err(error) => Err(error),
            };
            if !matches!(answer, Err(Error::Machine(MachineError::Compacted))) {
                return answer;
            }
        }
        Err(MachineError::Compacted.into())
    }

    /// Runs the transaction, without its ranges if they are large.
    fn decide(
        &self,
        caller: &Caller,
        request: &TxnRequest,
    ) -> Result<(TxnResponse, Option<Deferred>), Error> {
        let machine = self.machine.read();
        machine.permit_txn(caller, request)?;
        let rows = rows(&machine, &request.success).max(rows(&machine, &request.failure));
        let small =
            (rows <= RANGE_INLINE_ROWS_MAX).then(|| machine.txn_read(request)).transpose()?;
        let (plan, deferred) = match small {
            Some(plan) if plan.bytes() <= RANGE_INLINE_BYTES_MAX => (plan, None),
            _ => {
                let mut request = request.clone();
                let deferred = Deferred::take(&mut request);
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
