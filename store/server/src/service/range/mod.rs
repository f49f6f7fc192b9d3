//! Reading ranges: planned under the machine's lock, fetched without it.
//!
//! Owns: which way an answer is made: at once, as a whole when there is memory for it, or sent while
//! it is read. Must not know: who asked. A newcomer's trap: a compaction may overtake a plan that
//! has no view of its own; then the read is planned again, and only a read of the past fails.

mod body;
mod deferred;
mod large;
mod layout;
mod send;
#[cfg(test)]
mod tests;
mod turns;
mod txn;

use std::sync::Arc;

use kijabi_base::limits::{
    RANGE_INLINE_BYTES_MAX, RANGE_INLINE_ROWS_MAX, RANGE_MEMORY_BYTES_MAX, RANGE_WHOLE_BYTES_MAX,
};
use kijabi_machine::state::StateReader;
use kijabi_machine::{Caller, Error as MachineError, Machine, RangePlan};
use kijabi_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, request_op,
};
use tonic::Response;
use tonic::body::Body;

use body::Held;
pub(super) use body::{Keys, Streamed, decoded};
pub(crate) use body::{complete, streamed};
pub(super) use deferred::Deferred;
use large::{Cursor, Form};
use layout::{Layout, Part};
use send::buffer_bytes;
pub(super) use send::room;
pub(super) use turns::Pool;
use turns::{LIGHT_BYTES_MAX, Memory, Turns};

use crate::error::Error;
use crate::machine_lock::MachineLock;
use crate::view::Snapshot;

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
    connection: u64,
}

/// Ranges, and the answer that their keys go into.
pub(super) struct Read {
    ranges: Vec<RangeRequest>,
    layout: Layout,
}

impl Read {
    fn range(request: &RangeRequest, form: Form) -> Self {
        Self { ranges: vec![request.clone()], layout: Layout::Keys(form) }
    }
}

/// What came of planning one.
enum Planned {
    /// The answer, the number of its keys, and its memory.
    Whole(Body, usize, Held),
    /// It is to be sent while it is read, which takes so many bytes.
    InPieces(Vec<RangePlan>, Arc<Snapshot>, u64),
}

impl Reader {
    pub(super) fn new(machine: Arc<MachineLock>, header: HeaderAt) -> Self {
        Self { machine, header, turns: Arc::new(Turns::new()), connection: 0 }
    }

    /// The same for the reads of one connection, which share its part of the memory.
    pub(super) fn on(&self, connection: u64) -> Self {
        Self { connection, ..self.clone() }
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
                    let read = Read::range(request, Form::Single);
                    Box::pin(self.large(caller, read, RangeResponse::default())).await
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
        let parts = self.parts(&Layout::Keys(Form::Single), vec![plan])?;
        let keys = layout::keys(&parts);
        Ok(Keys(keys).response(RangeResponse::default(), layout::whole(parts, state)?))
    }

    fn parts(&self, layout: &Layout, plans: Vec<RangePlan>) -> Result<Vec<Part>, Error> {
        let (mut plans, mut parts) = (plans.into_iter(), Vec::new());
        let mut next = |form| {
            let plan = plans.next().expect("each range of a layout was planned");
            let header = (self.header)(plan.revision());
            Cursor::new(plan, header, form)
        };
        layout.flatten(&mut next, &mut parts)?;
        Ok(parts)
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
    ) -> Result<Response<()>, Error> {
        permit(&self.machine.read(), caller, request)?;
        self.large(caller, Read::range(request, Form::Chunks(bytes_target)), ()).await
    }

    /// Reads history for a request whose permissions were checked at that revision.
    pub(super) async fn permitted<T>(
        &self,
        read: Read,
        placeholder: T,
    ) -> Result<Response<T>, Error> {
        self.large(&Caller::Member, read, placeholder).await
    }

    /// A read that waits for memory holds no plan: one that takes more than was reserved for it is
    /// dropped, and made again when there is room.
    async fn large<T>(
        &self,
        caller: &Caller,
        read: Read,
        placeholder: T,
    ) -> Result<Response<T>, Error> {
        let rows: usize =
            read.ranges.iter().map(|it| self.machine.read().range_count(it) + 1).sum();
        let (mut reserved, read) = (ROW_BYTES * rows as u64 + buffer_bytes(0), Arc::new(read));
        // It may be answered whole, and then need not queue behind slow clients.
        if reserved <= LIGHT_BYTES_MAX {
            reserved = 0;
        }
        loop {
            let (mut pool, threads) = self.turns.class(reserved);
            let memory = self.turns.take(reserved, self.connection).await?;
            let (this, caller, shared) = (self.clone(), caller.clone(), Arc::clone(&read));
            let planning = threads.run(move || Ok((this.plan(&caller, &shared)?, memory)));
            let (planned, mut memory) = planning.await?;
            let (plans, snapshot, needed) = match planned {
                Planned::Whole(body, keys, held) => {
                    let mut response = Keys(keys).response(placeholder, body);
                    response.extensions_mut().insert(held);
                    return Ok(response);
                }
                Planned::InPieces(plans, snapshot, needed) => (plans, snapshot, needed),
            };
            if needed > reserved {
                drop(memory);
                pool = self.turns.class(needed).0;
                let Some(more) = self.turns.try_take(needed, self.connection) else {
                    // The range may grow meanwhile.
                    reserved = needed + needed / 8;
                    continue;
                };
                memory = more;
            }
            memory.shrink_to(needed);
            let (plans, memory) = self.resolve(plans, &snapshot, memory).await?;
            let (parts, turns) = (self.parts(&read.layout, plans)?, Arc::clone(&self.turns));
            let keys = Keys(layout::keys(&parts));
            return Ok(keys.response(
                placeholder,
                send::body(parts, snapshot, turns, (pool.clone(), memory)),
            ));
        }
    }

    /// Plans on a thread that may block. An answer of moderate size is made there at once.
    fn plan(&self, caller: &Caller, read: &Read) -> Result<Planned, Error> {
        let machine = self.machine.read();
        read.ranges.iter().try_for_each(|range| permit(&machine, caller, range))?;
        let mut plans = if let [only] = &read.ranges[..] {
            vec![machine.range(only)?]
        } else {
            let ops = read.ranges.iter().cloned().map(request_op::Request::RequestRange);
            let success = ops.map(|op| RequestOp { request: Some(op) }).collect();
            machine.txn_read(&TxnRequest { success, ..Default::default() })?.into_ranges()
        };
        let (bytes, state) = (plans.iter().map(RangePlan::bytes).sum::<u64>(), machine.state());
        // The gateway and the proxy hold an answer whole, so repeating a range must not multiply it.
        if bytes > machine.live_bytes() + RANGE_MEMORY_BYTES_MAX {
            return Err(MachineError::AnswerTooLarge.into());
        }
        if !matches!(read.layout, Layout::Keys(Form::Chunks(_)))
            && (bytes <= RANGE_WHOLE_BYTES_MAX
                || plans.iter().map(RangePlan::row_count).sum::<usize>() == 1)
            && let Some(memory) = self.turns.whole.try_take(bytes)
        {
            drop(machine);
            plans.iter_mut().try_for_each(|plan| plan.resolve_with_values(&*state))?;
            let parts = self.parts(&read.layout, plans)?;
            let keys = layout::keys(&parts);
            return Ok(Planned::Whole(layout::whole(parts, &*state)?, keys, Held::new(memory)));
        }
        // The snapshot is of the moment of the plan; from here on the machine may go on.
        let snapshot = Arc::new(Snapshot::of(state));
        drop(machine);
        let largest = plans.iter().flat_map(|plan| plan.wire_sizes(0..plan.row_count())).max();
        let needed = plans.iter().map(RangePlan::memory_bytes).sum::<u64>()
            + buffer_bytes(largest.unwrap_or(0));
        Ok(Planned::InPieces(plans, snapshot, needed))
    }

    /// Reads the records once, if only they tell the answer's order and length.
    async fn resolve(
        &self,
        mut plans: Vec<RangePlan>,
        snapshot: &Arc<Snapshot>,
        memory: Memory,
    ) -> Result<(Vec<RangePlan>, Memory), Error> {
        if plans.iter().all(|plan| plan.wire_bytes().is_some()) {
            return Ok((plans, memory));
        }
        let snapshot = Arc::clone(snapshot);
        let resolve = move || {
            plans.iter_mut().try_for_each(|plan| plan.resolve_with_values(snapshot.view()))?;
            Ok((plans, memory))
        };
        self.turns.sorting.run(resolve).await
    }
}

fn permit(machine: &Machine, caller: &Caller, request: &RangeRequest) -> Result<(), MachineError> {
    Ok(machine.auth().permit_range(caller, &request.key, &request.range_end)?)
}
