//! Reading ranges: planned under the machine's lock, fetched without it.
//!
//! Owns: which way an answer is made: at once, as a whole when there is memory for it, or sent while
//! it is read. Must not know: who asked. A newcomer's trap: a compaction may overtake a plan that
//! has no view of its own; then the read is planned again, and only a read of the past fails.

mod body;
mod large;
mod send;
#[cfg(test)]
mod tests;
mod turns;
mod txn;

use std::sync::Arc;
use std::time::Duration;

use kijabi_base::limits::{RANGE_INLINE_BYTES_MAX, RANGE_INLINE_ROWS_MAX, RANGE_WHOLE_BYTES_MAX};
use kijabi_machine::state::StateReader;
use kijabi_machine::{Caller, Error as MachineError, Machine, RangePlan};
use kijabi_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Response;
use tonic::body::Body;

use body::Held;
pub(super) use body::Streamed;
pub(crate) use body::{complete, streamed};
use large::{Cursor, Form};
use send::{Snapshot, buffer_bytes};
use turns::{Turns, decoded_bytes};

use crate::error::Error;
use crate::machine_lock::MachineLock;

/// From so many rows on an answer is made of the records as they are stored.
const ROWS_DECODED_MAX: usize = 8;
/// How often a read is planned again before it gives up.
const PLANS_MAX: usize = 8;
/// What a row takes in a plan that holds no keys.
const ROW_BYTES: u64 = 20;

/// Makes the header of an answer at a revision.
pub(super) type HeaderAt = Arc<dyn Fn(i64) -> ResponseHeader + Send + Sync>;

/// Reads ranges.
#[derive(Clone)]
pub(super) struct Reader {
    machine: Arc<MachineLock>,
    header: HeaderAt,
    turns: Arc<Turns>,
    patience: Duration,
}

/// An answer that is not small, and the memory that it holds as a whole.
type Large = (Body, Option<Held>);

/// What came of planning one.
enum Planned {
    Whole(Body, Held),
    /// It is to be sent while it is read, which takes so many bytes.
    InPieces(Box<RangePlan>, Arc<Snapshot>, u64),
}

impl Reader {
    /// A transaction that does not get the memory for its answer within `patience` is refused.
    pub(super) fn new(machine: Arc<MachineLock>, header: HeaderAt, patience: Duration) -> Self {
        Self { machine, header, turns: Arc::new(Turns::new()), patience }
    }

    /// Reads a range for a caller. What the caller may read is decided together with what there is
    /// to read (AUTH-1).
    pub(super) async fn range(
        &self,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<Response<RangeResponse>, Error> {
        for _ in 0..PLANS_MAX {
            let small = self.plan_small(caller, request)?;
            let answer = match small {
                Some((plan, state)) => self.small(plan, &*state),
                None => {
                    Box::pin(self.large(caller, request, Form::Single)).await.map(|(body, held)| {
                        let mut response = Streamed::response(RangeResponse::default(), body);
                        if let Some(held) = held {
                            response.extensions_mut().insert(held);
                        }
                        response
                    })
                }
            };
            match answer {
                Err(Error::Machine(MachineError::Compacted)) => {}
                answer => return answer,
            }
        }
        Err(MachineError::Compacted.into())
    }

    fn small(
        &self,
        plan: RangePlan,
        state: &dyn StateReader,
    ) -> Result<Response<RangeResponse>, Error> {
        if plan.row_count() < ROWS_DECODED_MAX || plan.wire_bytes().is_none() {
            return Ok(Response::new(self.finish(plan.fetch(state)?)));
        }
        Ok(Streamed::response(
            RangeResponse::default(),
            self.cursor(plan, Form::Single).whole(state)?,
        ))
    }

    fn cursor(&self, plan: RangePlan, form: Form) -> Cursor {
        let header = (self.header)(plan.revision());
        Cursor::new(plan, header, form)
    }

    fn finish(&self, mut response: RangeResponse) -> RangeResponse {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        response.header = Some((self.header)(revision));
        response
    }

    /// Plans a read that needs neither much memory nor much time.
    #[allow(clippy::type_complexity, reason = "a plan and what it is read from")]
    fn plan_small(
        &self,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<Option<(RangePlan, Arc<dyn StateReader>)>, Error> {
        let machine = self.machine.read();
        permit(&machine, caller, request)?;
        if machine.range_count(request) > RANGE_INLINE_ROWS_MAX {
            return Ok(None);
        }
        let plan = machine.range(request)?;
        Ok((plan.bytes() <= RANGE_INLINE_BYTES_MAX).then(|| (plan, machine.state())))
    }

    /// Reads a range in chunks of about `bytes_target` bytes, all on one view of the state.
    pub(super) async fn stream(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        bytes_target: usize,
    ) -> Result<Body, Error> {
        permit(&self.machine.read(), caller, request)?;
        Ok(self.large(caller, request, Form::Chunks(bytes_target)).await?.0)
    }

    /// A read that waits for memory holds no plan: one that takes more than was reserved for it is
    /// dropped, and made again when there is room.
    async fn large(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        form: Form,
    ) -> Result<Large, Error> {
        let rows = self.machine.read().range_count(request);
        let mut reserved = ROW_BYTES * (rows as u64 + 1) + buffer_bytes(0);
        loop {
            let (mut pool, threads) = self.turns.class(reserved);
            let memory = pool.take(reserved).await?;
            let (this, caller, request) = (self.clone(), caller.clone(), request.clone());
            let planning = threads.run(move || Ok((this.plan(&caller, &request, form)?, memory)));
            let (planned, mut memory) = planning.await?;
            let (plan, snapshot, needed) = match planned {
                Planned::Whole(body, held) => return Ok((body, Some(held))),
                Planned::InPieces(plan, snapshot, needed) => (*plan, snapshot, needed),
            };
            if needed > reserved {
                drop(memory);
                pool = self.turns.class(needed).0;
                let Some(more) = pool.try_take(needed) else {
                    // The range may grow meanwhile.
                    reserved = needed + needed / 8;
                    continue;
                };
                memory = more;
            }
            drop(memory.split(memory.num_permits().saturating_sub(needed as usize)));
            let (plan, memory) = self.resolve(plan, &snapshot, memory).await?;
            let (cursor, turns) = (self.cursor(plan, form), Arc::clone(&self.turns));
            return Ok((send::body(cursor, snapshot, turns, (pool.clone(), memory)), None));
        }
    }

    /// Plans on a thread that may block. An answer of moderate size is made there at once.
    fn plan(&self, caller: &Caller, request: &RangeRequest, form: Form) -> Result<Planned, Error> {
        let machine = self.machine.read();
        permit(&machine, caller, request)?;
        let (mut plan, state) = (machine.range(request)?, machine.state());
        if form == Form::Single
            && plan.bytes() <= RANGE_WHOLE_BYTES_MAX
            && let Some(memory) = self.turns.whole.take_spare(plan.bytes())
        {
            drop(machine);
            plan.resolve_with_values(&*state)?;
            return Ok(Planned::Whole(self.cursor(plan, form).whole(&*state)?, Held::new(memory)));
        }
        // The snapshot is of the moment of the plan; from here on the machine may go on.
        let snapshot = Arc::new(Snapshot::of(state));
        drop(machine);
        let largest = plan.wire_sizes(0..plan.row_count()).max().unwrap_or(0);
        let needed = plan.memory_bytes() + buffer_bytes(largest);
        Ok(Planned::InPieces(Box::new(plan), snapshot, needed))
    }

    /// Reads the records once, if only they tell the answer's order and length.
    async fn resolve(
        &self,
        mut plan: RangePlan,
        snapshot: &Arc<Snapshot>,
        memory: OwnedSemaphorePermit,
    ) -> Result<(RangePlan, OwnedSemaphorePermit), Error> {
        if plan.wire_bytes().is_some() {
            return Ok((plan, memory));
        }
        let mut values = None;
        if plan.needs_all_values() {
            let bytes = decoded_bytes(plan.bytes(), plan.row_count())?;
            values = Some(self.turns.values.take(bytes).await?);
        }
        let snapshot = Arc::clone(snapshot);
        let resolve = move || {
            let _values = values;
            plan.resolve_with_values(snapshot.view())?;
            Ok((plan, memory))
        };
        self.turns.long.run(resolve).await
    }
}

fn permit(machine: &Machine, caller: &Caller, request: &RangeRequest) -> Result<(), MachineError> {
    Ok(machine.auth().permit_range(caller, &request.key, &request.range_end)?)
}
