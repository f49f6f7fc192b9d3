//! Runs many futures in one Tokio task.
//!
//! A request passes through the connection, the batcher, Raft and the applier in sequence. With
//! separate tasks, each step would go through the scheduler and often wake another thread, with no
//! gain in parallelism. In a group, a wake only sets a flag.
//!
//! A slow future blocks the whole group, so long computations must run elsewhere.

use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use futures::task::AtomicWaker;
use kijabi_common::tasks::{self, Shutdown};
use parking_lot::Mutex;
use tokio::sync::oneshot;

thread_local! {
    /// Futures waiting for this thread's group to become idle. `None` outside a group.
    static YIELDED: RefCell<Option<Vec<Waker>>> = const { RefCell::new(None) };
}

/// Polling rounds before the group yields to the runtime.
const ROUNDS_MAX: usize = 32;

type Task = BoxFuture<'static, ()>;

/// Spawns futures into a group. Clones share state.
#[derive(Clone)]
pub(crate) struct Spawner(Arc<SpawnQueue>);

/// A group that runs in the background until this is dropped.
pub(crate) struct BackgroundGroup {
    spawner: Spawner,
    _stop: oneshot::Sender<()>,
}

/// Yields until no other future of the group is runnable. Unlike [`tokio::task::yield_now`], it
/// wakes no other thread.
pub(crate) async fn yield_until_idle() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        YIELDED.with_borrow_mut(|yielded| match yielded {
            Some(yielded) => yielded.push(context.waker().clone()),
            None => context.waker().wake_by_ref(),
        });
        Poll::Pending
    })
    .await;
}

/// Marks this thread as polling a group. With nested groups, the outermost wakes the yielded
/// futures.
struct PollScope {
    is_outermost: bool,
}

/// Runs futures as one task.
pub(crate) struct TaskGroup {
    queue: Arc<SpawnQueue>,
}

/// Spawned futures that the group has not polled yet.
struct SpawnQueue {
    /// `None` once the group has stopped.
    pending: Mutex<Option<Vec<Task>>>,
    waker: Arc<GroupWaker>,
}

/// The group's waker. During a poll, a wake only requests another round.
#[derive(Default)]
struct GroupWaker {
    state: AtomicU8,
    task: AtomicWaker,
}

/// Not being polled; a wake goes to the Tokio task.
const IDLE: u8 = 0;
const RUNNING: u8 = 1;
/// Woken while being polled.
const NOTIFIED: u8 = 2;

// === impl GroupWaker ===

impl Wake for GroupWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let notify = |state| (state != IDLE).then_some(NOTIFIED);
        if self.state.try_update(Ordering::AcqRel, Ordering::Acquire, notify).is_err() {
            self.task.wake();
        }
    }
}

impl GroupWaker {
    /// Polls in rounds until one ends without a wake.
    fn run<T>(&self, context: &mut Context<'_>, mut round: impl FnMut() -> Poll<T>) -> Poll<T> {
        self.task.register(context.waker());
        let scope = PollScope::enter();
        for _ in 0..ROUNDS_MAX {
            self.state.store(RUNNING, Ordering::Release);
            if let Poll::Ready(done) = round() {
                return Poll::Ready(done);
            }
            if self.state.load(Ordering::Acquire) == RUNNING {
                scope.wake_yielded();
            }
            let idle =
                self.state.compare_exchange(RUNNING, IDLE, Ordering::AcqRel, Ordering::Acquire);
            if idle.is_ok() {
                return Poll::Pending;
            }
            if !tokio::task::coop::has_budget_remaining() {
                break;
            }
        }
        self.state.store(IDLE, Ordering::Release);
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

// === impl PollScope ===

impl PollScope {
    fn enter() -> Self {
        let is_outermost = YIELDED.with_borrow_mut(|yielded| {
            let is_outermost = yielded.is_none();
            yielded.get_or_insert_default();
            is_outermost
        });
        Self { is_outermost }
    }

    /// Wakes the futures in [`yield_until_idle`], and with them the group.
    fn wake_yielded(&self) {
        if self.is_outermost {
            let yielded = YIELDED.with_borrow_mut(|yielded| yielded.as_mut().map(std::mem::take));
            yielded.into_iter().flatten().for_each(Waker::wake);
        }
    }
}

impl Drop for PollScope {
    fn drop(&mut self) {
        self.wake_yielded();
        if self.is_outermost {
            YIELDED.set(None);
        }
    }
}

// === impl Spawner ===

impl Spawner {
    /// Spawns a future, or drops it if the group has stopped. A panic ends only that future.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let task = AssertUnwindSafe(future).catch_unwind().map(|_panicked| ()).boxed();
        if let Some(pending) = &mut *self.0.pending.lock() {
            pending.push(task);
        }
        self.0.waker.wake_by_ref();
    }

    /// Adds a future that ends when `shutdown` is triggered.
    pub(crate) fn spawn_until(
        &self,
        shutdown: Shutdown,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(async move {
            tokio::select! {
                biased;
                () = shutdown.wait() => {}
                () = future => {}
            }
        });
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, future: F) {
        self.spawn(future);
    }
}

// === impl BackgroundGroup ===

impl BackgroundGroup {
    pub(crate) fn start(name: &'static str) -> Self {
        let (group, spawner) = TaskGroup::new();
        let (stop, stopped) = oneshot::channel();
        let _task = tasks::spawn(name, group.run(stopped));
        Self { spawner, _stop: stop }
    }

    pub(crate) fn spawner(&self) -> &Spawner {
        &self.spawner
    }
}

// === impl TaskGroup ===

impl TaskGroup {
    pub(crate) fn new() -> (Self, Spawner) {
        let queue =
            Arc::new(SpawnQueue { pending: Mutex::new(Some(Vec::new())), waker: Arc::default() });
        (Self { queue: Arc::clone(&queue) }, Spawner(queue))
    }

    /// Runs `main` and the spawned futures, which are dropped when `main` returns.
    pub(crate) async fn run<M: Future>(self, main: M) -> M::Output {
        let mut main = pin!(main);
        let mut tasks = FuturesUnordered::new();
        let waker = Waker::from(Arc::clone(&self.queue.waker));
        std::future::poll_fn(|context| {
            self.queue.waker.run(context, || self.round(main.as_mut(), &mut tasks, &waker))
        })
        .await
    }

    /// Polls the spawned futures, then `main`, which may be waiting for them, then newly spawned
    /// ones.
    fn round<M: Future>(
        &self,
        mut main: Pin<&mut M>,
        tasks: &mut FuturesUnordered<Task>,
        waker: &Waker,
    ) -> Poll<M::Output> {
        let mut context = Context::from_waker(waker);
        loop {
            while let Poll::Ready(Some(())) = tasks.poll_next_unpin(&mut context) {}
            if let Poll::Ready(done) = main.as_mut().poll(&mut context) {
                return Poll::Ready(done);
            }
            let new = self.queue.pending.lock().as_mut().map(std::mem::take).unwrap_or_default();
            if new.is_empty() {
                return Poll::Pending;
            }
            tasks.extend(new);
        }
    }
}

impl Drop for TaskGroup {
    fn drop(&mut self) {
        // A queued future may hold a spawner; break that reference cycle.
        let pending = self.queue.pending.lock().take();
        drop(pending);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    /// A chain of wakes many times longer than `ROUNDS_MAX`.
    #[tokio::test]
    async fn long_chain_of_wakes_completes() {
        let (group, spawner) = TaskGroup::new();
        let (first, mut last) = mpsc::channel(1);
        for _ in 0..10 * ROUNDS_MAX {
            let (sender, receiver) = mpsc::channel(1);
            let mut before = std::mem::replace(&mut last, receiver);
            spawner.spawn(async move {
                while let Some(number) = before.recv().await {
                    let _ = sender.send(number + 1).await;
                }
            });
        }
        let (result, done) = oneshot::channel();
        let running = tasks::spawn(
            "crew",
            group.run(async move {
                first.send(0).await.unwrap();
                let _ = result.send(last.recv().await);
            }),
        );
        assert_eq!(done.await.unwrap(), Some(10 * ROUNDS_MAX));
        running.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn wakes_from_other_threads_are_never_lost() {
        let (group, spawner) = TaskGroup::new();
        let (sender, mut requests) = mpsc::channel::<oneshot::Sender<usize>>(8);
        spawner.spawn(async move {
            while let Some(client) = requests.recv().await {
                let _ = client.send(7);
            }
        });
        let (stop, stopped) = oneshot::channel::<()>();
        let running = tasks::spawn("crew", group.run(stopped));
        let clients: Vec<_> = (0..4)
            .map(|_| {
                let sender = sender.clone();
                tasks::spawn("asker", async move {
                    for _ in 0..5_000 {
                        let (client, response) = oneshot::channel();
                        sender.send(client).await.unwrap();
                        assert_eq!(response.await.unwrap(), 7);
                    }
                })
            })
            .collect();
        for client in clients {
            client.await.unwrap();
        }
        drop(stop);
        assert!(running.await.unwrap().is_err());
    }

    /// Holds regardless of the order of spawning.
    #[tokio::test]
    async fn yielded_future_resumes_after_all_others() {
        let (group, spawner) = TaskGroup::new();
        let order = Arc::new(Mutex::new(Vec::new()));
        let (sender, mut receiver) = mpsc::channel(1);
        let (done, all) = oneshot::channel();
        let log = Arc::clone(&order);
        spawner.spawn(async move {
            yield_until_idle().await;
            log.lock().push("later");
            let _ = done.send(());
        });
        let log = Arc::clone(&order);
        spawner.spawn(async move {
            while let Some(number) = receiver.recv().await {
                log.lock().push(number);
            }
        });
        spawner.spawn(async move {
            for number in ["first", "second"] {
                let _ = sender.send(number).await;
            }
        });
        group.run(all).await.unwrap();
        assert_eq!(*order.lock(), ["first", "second", "later"]);
        // It also completes outside a group.
        yield_until_idle().await;
    }

    #[tokio::test]
    async fn panic_ends_one_future_and_main_ends_all() {
        let (group, spawner) = TaskGroup::new();
        let (held, mut ended) = mpsc::channel::<()>(1);
        spawner.spawn(async { panic!("only this one") });
        let (inner, kept) = (spawner.clone(), held.clone());
        spawner.spawn(async move {
            inner.clone().spawn(async move {
                let _inner = inner;
                std::future::pending::<()>().await;
                drop(kept);
            });
        });
        let (stop, stopped) = oneshot::channel();
        spawner.spawn(async move { _ = stop.send(()) });
        group.run(stopped).await.unwrap();
        spawner.spawn(async move { drop(held) });
        assert_eq!(ended.recv().await, None, "nothing is left of those who ran");
    }
}
