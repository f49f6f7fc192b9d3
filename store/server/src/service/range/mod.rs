//! Executes ranges: plans under the state machine's lock, and fetches values without it.
//!
//! A response is built inline, buffered if memory allows, or streamed while it is read. A
//! compaction may invalidate a plan that has no snapshot; the read is then planned again, and fails
//! only if it asked for an old revision.

mod body;
mod budget;
mod deferred;
mod encoder;
mod layout;
mod send;
#[cfg(test)]
mod tests;
mod txn;

use std::sync::Arc;

use kijabi_machine::state::StateReader;
use kijabi_machine::{Caller, Error as MachineError, Machine, RangePlan};
use kijabi_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, request_op,
};
use kijabi_store_base::limits::{
    RANGE_INLINE_BYTES_MAX, RANGE_INLINE_ROWS_MAX, RANGE_MEMORY_BYTES_MAX, RANGE_WHOLE_BYTES_MAX,
};
use tonic::Response;
use tonic::body::Body;

use body::MemoryGuard;
pub(super) use body::{BodyOverride, KeyCount, collect_message};
pub(crate) use body::{apply_body_override, take_body_override};
pub(super) use budget::MemoryPool;
use budget::{LIGHT_BYTES_MAX, ReadBudget, Reservation};
pub(super) use deferred::DeferredReads;
use encoder::{Framing, RangeEncoder};
use layout::{Layout, Part};
use send::buffer_bytes;
pub(super) use send::reserve_slot;

use crate::base::error::Error;
use crate::base::machine_lock::MachineLock;
use crate::base::read_view::Snapshot;

/// With this many rows or more, stored records are copied into the response without decoding.
const ROWS_DECODED_MAX: usize = 8;
/// Attempts to plan a read that compactions keep invalidating.
const PLAN_ATTEMPTS_MAX: usize = 8;
/// Memory of one row in a plan that holds no keys.
const ROW_BYTES: u64 = 20;

/// Builds the response header for a revision.
pub(super) type HeaderAt = Arc<dyn Fn(i64) -> ResponseHeader + Send + Sync>;

/// Reads ranges.
#[derive(Clone)]
pub(super) struct RangeReader {
    machine: Arc<MachineLock>,
    header: HeaderAt,
    budget: Arc<ReadBudget>,
    connection: u64,
}

/// Ranges, and the layout of their response.
pub(super) struct RangeRead {
    ranges: Vec<RangeRequest>,
    layout: Layout,
}

impl RangeRead {
    fn range(request: &RangeRequest, format: Framing) -> Self {
        Self { ranges: vec![request.clone()], layout: Layout::Keys(format) }
    }
}

/// The result of planning a large read.
enum Planned {
    /// The complete body, its key count and its memory.
    Buffered(Body, usize, MemoryGuard),
    /// To be streamed, which needs this many bytes.
    Streamed(Vec<RangePlan>, Arc<Snapshot>, u64),
}

impl RangeReader {
    pub(super) fn new(machine: Arc<MachineLock>, header: HeaderAt) -> Self {
        Self { machine, header, budget: Arc::new(ReadBudget::new()), connection: 0 }
    }

    /// A reader of `machine` that charges its memory to `connection`.
    pub(super) fn for_request(&self, machine: Arc<MachineLock>, connection: u64) -> Self {
        let (header, budget) = (Arc::clone(&self.header), Arc::clone(&self.budget));
        Self { machine, header, budget, connection }
    }

    /// Reads a range. Permissions are checked under the same lock as the plan (AUTH-1).
    pub(super) async fn range(
        &self,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<Response<RangeResponse>, Error> {
        for _ in 0..PLAN_ATTEMPTS_MAX {
            let small = self.plan_small(caller, request)?;
            let response = match small {
                Some((plan, state)) => self.read_small(plan, &*state),
                None => {
                    let read = RangeRead::range(request, Framing::Single);
                    Box::pin(self.read_large(caller, read, RangeResponse::default())).await
                }
            };
            match response {
                Err(Error::Machine(MachineError::Compacted)) => {}
                response => return response,
            }
        }
        Err(MachineError::Compacted.into())
    }

    fn read_small(
        &self,
        plan: RangePlan,
        state: &dyn StateReader,
    ) -> Result<Response<RangeResponse>, Error> {
        if plan.row_count() < ROWS_DECODED_MAX || plan.wire_bytes().is_none() {
            return Ok(Response::new(self.finish(plan.fetch(state)?)));
        }
        let parts = self.parts(&Layout::Keys(Framing::Single), vec![plan])?;
        let keys = layout::key_count(&parts);
        Ok(KeyCount(keys)
            .response(RangeResponse::default(), layout::encode_buffered(parts, state)?))
    }

    fn parts(&self, layout: &Layout, plans: Vec<RangePlan>) -> Result<Vec<Part>, Error> {
        let (mut plans, mut parts) = (plans.into_iter(), Vec::new());
        let mut next = |format| {
            let plan = plans.next().expect("each range of a layout was planned");
            let header = (self.header)(plan.revision());
            RangeEncoder::new(plan, header, format)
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
        self.read_large(caller, RangeRead::range(request, Framing::Chunks(bytes_target)), ()).await
    }

    /// Reads history for a request whose permissions were checked at that revision.
    pub(super) async fn read_authorized<T>(
        &self,
        read: RangeRead,
        placeholder: T,
    ) -> Result<Response<T>, Error> {
        self.read_large(&Caller::Member, read, placeholder).await
    }

    /// A read holds no plan while it waits for memory: a plan that exceeds its reservation is
    /// dropped, and rebuilt once there is room.
    async fn read_large<T>(
        &self,
        caller: &Caller,
        read: RangeRead,
        placeholder: T,
    ) -> Result<Response<T>, Error> {
        let rows: usize =
            read.ranges.iter().map(|it| self.machine.read().range_count(it) + 1).sum();
        let (mut reserved, read) = (ROW_BYTES * rows as u64 + buffer_bytes(0), Arc::new(read));
        // It may fit in a buffer, and then need not queue behind slow clients.
        if reserved <= LIGHT_BYTES_MAX {
            reserved = 0;
        }
        loop {
            let (mut pool, threads) = self.budget.size_class(reserved);
            let memory = self.budget.acquire(reserved, self.connection).await?;
            let (this, caller, shared) = (self.clone(), caller.clone(), Arc::clone(&read));
            let planning = threads.run(move || Ok((this.plan(&caller, &shared)?, memory)));
            let (planned, mut memory) = planning.await?;
            let (plans, snapshot, needed) = match planned {
                Planned::Buffered(body, keys, guard) => {
                    let mut response = KeyCount(keys).response(placeholder, body);
                    response.extensions_mut().insert(guard);
                    return Ok(response);
                }
                Planned::Streamed(plans, snapshot, needed) => (plans, snapshot, needed),
            };
            if needed > reserved {
                drop(memory);
                pool = self.budget.size_class(needed).0;
                let Some(more) = self.budget.try_acquire(needed, self.connection) else {
                    // The range may grow meanwhile.
                    reserved = needed + needed / 8;
                    continue;
                };
                memory = more;
            }
            memory.shrink_to(needed);
            let (plans, memory) = self.resolve(plans, &snapshot, memory).await?;
            let (parts, budget) = (self.parts(&read.layout, plans)?, Arc::clone(&self.budget));
            let keys = KeyCount(layout::key_count(&parts));
            return Ok(keys.response(
                placeholder,
                send::body(parts, snapshot, budget, (pool.clone(), memory)),
            ));
        }
    }

    /// Plans on a blocking thread, which also encodes a response of moderate size.
    fn plan(&self, caller: &Caller, read: &RangeRead) -> Result<Planned, Error> {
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
        // The gateway and the proxy buffer whole responses, so repeating a range must not multiply
        // the size.
        if bytes > machine.live_bytes() + RANGE_MEMORY_BYTES_MAX {
            return Err(MachineError::AnswerTooLarge.into());
        }
        if !matches!(read.layout, Layout::Keys(Framing::Chunks(_)))
            && (bytes <= RANGE_WHOLE_BYTES_MAX
                || plans.iter().map(RangePlan::row_count).sum::<usize>() == 1)
            && let Some(memory) = self.budget.buffered.try_acquire(bytes)
        {
            drop(machine);
            plans.iter_mut().try_for_each(|plan| plan.resolve_with_values(&*state))?;
            let parts = self.parts(&read.layout, plans)?;
            let keys = layout::key_count(&parts);
            return Ok(Planned::Buffered(
                layout::encode_buffered(parts, &*state)?,
                keys,
                MemoryGuard::new(memory),
            ));
        }
        // Take the snapshot before unlocking, so that it matches the plan.
        let snapshot = Arc::new(self.machine.views().take(state));
        drop(machine);
        let largest = plans.iter().flat_map(|plan| plan.wire_sizes(0..plan.row_count())).max();
        let needed = plans.iter().map(RangePlan::memory_bytes).sum::<u64>()
            + buffer_bytes(largest.unwrap_or(0));
        Ok(Planned::Streamed(plans, snapshot, needed))
    }

    /// Scans the records first, if the response's order or length depends on their values.
    async fn resolve(
        &self,
        mut plans: Vec<RangePlan>,
        snapshot: &Arc<Snapshot>,
        memory: Reservation,
    ) -> Result<(Vec<RangePlan>, Reservation), Error> {
        if plans.iter().all(|plan| plan.wire_bytes().is_some()) {
            return Ok((plans, memory));
        }
        let snapshot = Arc::clone(snapshot);
        let resolve = move || {
            plans.iter_mut().try_for_each(|plan| plan.resolve_with_values(snapshot.view()))?;
            Ok((plans, memory))
        };
        self.budget.sorting.run(resolve).await
    }
}

fn permit(machine: &Machine, caller: &Caller, request: &RangeRequest) -> Result<(), MachineError> {
    Ok(machine.auth().permit_range(caller, &request.key, &request.range_end)?)
}
