//! Moves CPU-heavy work off the runtime's threads, which also serve Leases and health checks.
//!
//! Work in a [`scope`] begins on the runtime. Once it meets a large object or a costly CEL
//! expression, each further poll waits for one of a few permits, and hands the runtime's worker to
//! another thread while it runs. No permit is held across an `await`, so the work may borrow, wait
//! and be cancelled as usual. Many small objects need a [`Turn`](super::turn::Turn) instead.
//!
//! On a runtime with a single thread, such as the simulation's, all of this does nothing.

use std::cell::Cell;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::num::NonZero;
use std::pin::pin;
use std::sync::LazyLock;
use std::task::ready;
use std::time::Duration;

use futures::FutureExt as _;
use kijabi_cel as cel;
use kijabi_common::tasks;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};

/// The `tracing` target of the spans whose polls `kijabi` measures on request.
pub(crate) const SPANS: &str = "kijabi_common::tasks";
/// Bytes that are decoded and encoded on the runtime. With tiny fields, that takes about 10 ms.
pub(crate) const READ_BYTES_MAX: usize = 256 << 10;
/// How much more a write costs than a read, with its validation and managed fields.
const WRITE_FACTOR: usize = 8;
/// The CEL cost that one scope may spend on the runtime.
const CEL_COST_MAX: u64 = 50_000;
/// How long work that had to queue keeps its permit.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// Flows whose hashes collide share a queue.
const FLOW_QUEUES: usize = 256;

/// One for each core, granted in order of arrival.
static PERMITS: LazyLock<Semaphore> = LazyLock::new(one_for_each_core);
/// A flow queues here first, so that it has few places in the queue for [`PERMITS`].
static FLOWS: LazyLock<[Semaphore; FLOW_QUEUES]> =
    LazyLock::new(|| std::array::from_fn(|_| one_for_each_core()));

tokio::task_local! {
    static PLACE: Cell<Place>;
}

fn one_for_each_core() -> Semaphore {
    Semaphore::new(std::thread::available_parallelism().map_or(1, NonZero::get))
}

/// Whom work is done for. The default is for caches, response bodies and the server's own tasks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Flow(usize);

impl Flow {
    pub(crate) fn of(user: &str, namespace: &str) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((user, namespace));
        Self(1 + hash as usize % (FLOW_QUEUES - 1))
    }
}

/// Where the work of a scope runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Runtime {
        cel_cost_left: u64,
    },
    /// The current poll is the last one on the runtime.
    Leaving,
    Offloaded,
}

/// Runs `work`, which leaves the runtime when it turns out to be heavy. An enclosing scope leaves
/// with it.
pub(crate) fn scope<F: Future + Unpin>(work: F) -> impl Future<Output = F::Output> {
    scope_of(Flow::default(), work)
}

/// A [`scope`] that takes turns with those of other flows.
pub(crate) fn scope_of<F: Future + Unpin>(flow: Flow, work: F) -> impl Future<Output = F::Output> {
    enter(Place::Runtime { cel_cost_left: CEL_COST_MAX }, flow, work)
}

/// Runs `work`, which decodes or encodes `bytes`.
pub(crate) async fn run<F: Future + Unpin>(bytes: usize, work: F) -> F::Output {
    if bytes <= READ_BYTES_MAX {
        return work.await;
    }
    let work = pin!(async {
        leave().await;
        work.await
    });
    enter(Place::Leaving, Flow::default(), work).await
}

/// Announces that the scope is about to decode or encode `bytes`.
pub(crate) async fn before_read(bytes: usize) {
    if bytes > READ_BYTES_MAX {
        leave().await;
    }
}

/// Announces that the scope is about to write an object of this size.
pub(crate) fn before_write(bytes: usize) -> impl Future<Output = ()> {
    before_read(bytes.saturating_mul(WRITE_FACTOR))
}

/// Calls `work`, which may evaluate CEL. The cost is not known beforehand, so an attempt that
/// exceeds the scope's allowance is abandoned, and repeated off the runtime.
pub(crate) async fn evaluate<T>(work: impl Fn() -> T) -> T {
    if let Some(Place::Runtime { cel_cost_left }) = place()
        && let Some((result, cel_cost_left)) = cel::within(cel_cost_left, &work)
    {
        set(Place::Runtime { cel_cost_left });
        return result;
    }
    leave().await;
    work()
}

fn place() -> Option<Place> {
    PLACE.try_with(Cell::get).ok()
}

fn set(place: Place) {
    PLACE.with(|current| current.set(place));
}

async fn leave() {
    while place().is_some_and(|place| place != Place::Offloaded) {
        set(Place::Leaving);
        tokio::task::yield_now().await;
    }
}

async fn enter<F: Future + Unpin>(first: Place, flow: Flow, mut work: F) -> F::Output {
    if place().is_some() || Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work.await;
    }
    let mut queued = None;
    let polls = poll_fn(|context| {
        if matches!(place(), Some(Place::Runtime { .. })) {
            return work.poll_unpin(context);
        }
        let _permit =
            ready!(queued.get_or_insert_with(|| permit(flow).boxed()).poll_unpin(context));
        queued = None;
        set(Place::Offloaded);
        let span = tracing::debug_span!(target: SPANS, "offloaded");
        tokio::task::block_in_place(|| span.in_scope(|| work.poll_unpin(context)))
    });
    PLACE.scope(Cell::new(first), polls).await
}

async fn permit(Flow(flow): Flow) -> Box<dyn Send> {
    if let (Ok(place), Ok(permit)) = (FLOWS[flow].try_acquire(), PERMITS.try_acquire()) {
        return Box::new((place, permit));
    }
    // A task of its own queues. A response body is not polled while its client stalls, and would
    // keep a permit that was granted meanwhile.
    let (grant, granted) = oneshot::channel();
    tasks::detach("offload", async move {
        let _permits = (FLOWS[flow].acquire().await, PERMITS.acquire().await);
        let (in_use, released) = oneshot::channel::<()>();
        if grant.send(in_use).is_ok() {
            let _ = tokio::time::timeout(HOLD_MAX, released).await;
        }
    });
    Box::new(granted.await)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::poll;
    use kijabi_cel::{CALL_MAX, Environment, Meter, Program, Value};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_beside_heavy_work() {
        let heavy = tasks::detach("heavy", async {
            let work = pin!(async {
                before_write(READ_BYTES_MAX / WRITE_FACTOR).await;
                assert_ne!(place(), Some(Place::Offloaded));
                before_write(READ_BYTES_MAX).await;
                let (sender, sent) = mpsc::channel();
                tasks::detach("light", async move { sender.send(()) });
                sent.recv_timeout(Duration::from_secs(60))
            });
            scope(work).await
        });
        assert_eq!(heavy.await.unwrap(), Ok(()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn only_costly_cel_leaves_the_runtime_and_its_result_is_the_same() {
        for (depth, is_offloaded) in [(1, false), (5, true)] {
            let loops = "[0, 1, 2, 3, 4, 5, 6, 7].all(it, ".repeat(depth);
            let source = format!("{loops}it >= 0{}", ")".repeat(depth));
            let program = Program::new(&source, &Environment::default(), None).unwrap();
            let nothing: [(&str, Value<'_>); 0] = [];
            let holds = || program.run(&nothing, &mut Meter::new(CALL_MAX));
            let work = pin!(async {
                assert!(matches!(evaluate(holds).await, Ok(Value::Bool(true))));
                place() == Some(Place::Offloaded)
            });
            assert_eq!(scope(work).await, is_offloaded);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn work_that_is_no_longer_polled_keeps_no_permit() {
        let cores = std::thread::available_parallelism().unwrap().get();
        let all = PERMITS.acquire_many(cores as u32).await.unwrap();
        let heavy = || Box::pin(run(usize::MAX, std::future::ready(())));
        let mut stalled: Vec<_> = (0..cores).map(|_| heavy()).collect();
        for work in &mut stalled {
            assert!(poll!(work).is_pending());
        }
        let mut last = heavy();
        assert!(poll!(&mut last).is_pending());
        drop(all);
        tokio::time::timeout(Duration::from_secs(60), last).await.unwrap();
    }

    #[tokio::test]
    async fn a_flow_passes_the_queue_of_another() {
        let cores = std::thread::available_parallelism().unwrap().get();
        let all = PERMITS.acquire_many(cores as u32).await.unwrap();
        let (busy, quiet) = (Flow::of("a", "busy"), Flow::of("a", "quiet"));
        let order = parking_lot::Mutex::new(Vec::new());
        let ask = async |flow: Flow| {
            let _permit = permit(flow).await;
            order.lock().push(flow.0);
        };
        let flows = std::iter::repeat_n(busy, 10 * cores).chain([quiet]);
        let mut asking = pin!(futures::future::join_all(flows.map(ask)));
        assert!(poll!(&mut asking).is_pending());
        tokio::task::yield_now().await;
        drop(all);
        asking.await;
        assert!(order.lock()[..=2 * cores].contains(&quiet.0));
    }

    #[tokio::test]
    async fn a_single_thread_runs_heavy_work_at_once() {
        assert!(poll!(pin!(scope(pin!(before_read(usize::MAX))))).is_ready());
    }
}
