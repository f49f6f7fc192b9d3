//! Transactions that only read. A small one is answered at once, whatever else is being read.

use std::sync::Arc;

use kijabi_base::limits::{RANGE_INLINE_BYTES_MAX, RANGE_INLINE_ROWS_MAX, RANGE_WHOLE_BYTES_MAX};
use kijabi_machine::state::StateReader;
use kijabi_machine::{Caller, Error as MachineError, Machine, TxnPlan};
use kijabi_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op, response_op,
};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Response;

use super::body::Held;
use super::turns::decoded_bytes;
use super::{PLANS_MAX, ROW_BYTES, Reader};
use crate::error::Error;

/// A plan, and what it is read from.
type Planned = (TxnPlan, Arc<dyn StateReader>);

impl Reader {
    /// Reads with a transaction that holds ranges only.
    pub(in crate::service) async fn txn(
        &self,
        caller: &Caller,
        request: &TxnRequest,
    ) -> Result<Response<TxnResponse>, Error> {
        for _ in 0..PLANS_MAX {
            let (rows, small) = {
                let machine = self.machine.read();
                machine.permit_txn(caller, request)?;
                let rows = rows(&machine, &request.success).max(rows(&machine, &request.failure));
                (
                    rows,
                    (rows <= RANGE_INLINE_ROWS_MAX).then(|| plan(&machine, request)).transpose()?,
                )
            };
            // In boxes: transactions that write share this future's size.
            let answer = match small {
                Some((plan, state)) if plan.bytes() <= RANGE_INLINE_BYTES_MAX => {
                    plan.fetch(&*state).map(Response::new).map_err(Error::from)
                }
                Some(planned) => Box::pin(self.fetch(planned, None)).await,
                None => Box::pin(self.wide(caller.clone(), request.clone(), rows)).await,
            };
            if !matches!(answer, Err(Error::Machine(MachineError::Compacted))) {
                return answer;
            }
        }
        Err(MachineError::Compacted.into())
    }

    /// Reads a range into memory, as a transaction does.
    pub(in crate::service) async fn decoded(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<RangeResponse, Error> {
        let success = vec![RequestOp { request: Some(request_op::Request::RequestRange(request)) }];
        let answer = self.txn(caller, &TxnRequest { success, ..Default::default() }).await?;
        match answer.into_inner().responses.pop().and_then(|op| op.response) {
            Some(response_op::Response::ResponseRange(range)) => Ok(self.finish(range)),
            _ => unreachable!("a range is answered with a range"),
        }
    }

    async fn wide(
        &self,
        caller: Caller,
        request: TxnRequest,
        rows: usize,
    ) -> Result<Response<TxnResponse>, Error> {
        let bytes = ROW_BYTES * rows as u64;
        let (pool, threads) = self.turns.class(bytes);
        let (memory, machine) = (pool.take(bytes).await?, Arc::clone(&self.machine));
        let planning = threads.run(move || {
            let machine = machine.read();
            machine.permit_txn(&caller, &request)?;
            Ok((plan(&machine, &request)?, memory))
        });
        let (planned, memory) = planning.await?;
        self.fetch(planned, Some(memory)).await
    }

    async fn fetch(
        &self,
        (plan, state): Planned,
        plan_memory: Option<OwnedSemaphorePermit>,
    ) -> Result<Response<TxnResponse>, Error> {
        let bytes = decoded_bytes(plan.bytes(), plan.row_count())?;
        // A whole answer cannot be taken back from a client that stands still, so the wait has an end.
        let memory = tokio::time::timeout(self.patience, self.turns.whole.take(bytes)).await;
        let memory = memory.map_err(|_elapsed| Error::TooManyRequests)??;
        let threads =
            if bytes <= RANGE_WHOLE_BYTES_MAX { &self.turns.short } else { &self.turns.long };
        let fetch = move || {
            let _plan_memory = plan_memory;
            let mut response = Response::new(plan.fetch(&*state)?);
            response.extensions_mut().insert(Held::new(memory));
            Ok(response)
        };
        threads.run(fetch).await
    }
}

fn plan(machine: &Machine, request: &TxnRequest) -> Result<Planned, Error> {
    Ok((machine.txn_read(request)?, machine.state()))
}

/// How many rows the plan of a branch lists at most.
fn rows(machine: &Machine, branch: &[RequestOp]) -> usize {
    let rows = branch.iter().map(|op| match &op.request {
        Some(request_op::Request::RequestRange(range)) => machine.range_count(range),
        _ => 0,
    });
    rows.sum()
}
