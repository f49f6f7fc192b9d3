//! Spawns named tasks. A task's panic is logged and counted, and fails its role.
#![allow(clippy::disallowed_methods, reason = "this is the seam")]

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use crate::panics::Panic;

/// A shutdown signal, shared by its clones. A [`Shutdown::child`] can be triggered on its own.
#[derive(Clone, Debug, Default)]
pub struct Shutdown(tokio_util::sync::CancellationToken);

impl Shutdown {
    /// Creates an untriggered signal.
    pub fn new() -> Self {
        Self::default()
    }

    /// A signal that is also triggered when this one is.
    pub fn child(&self) -> Self {
        Self(self.0.child_token())
    }

    /// Requests shutdown. Idempotent.
    pub fn trigger(&self) {
        self.0.cancel();
    }

    /// Whether shutdown was requested.
    pub fn is_triggered(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Resolves once shutdown is requested.
    pub async fn wait(&self) {
        self.0.cancelled().await;
    }
}

tokio::task_local! {
    pub(crate) static GROUP: Option<Arc<Group>>;
}

type PanicHandler = Box<dyn Fn(&Panic) + Send + Sync>;

/// The tasks of one run of a supervised role or task.
pub(crate) struct Group {
    pub(crate) term: Shutdown,
    pub(crate) panic: OnceLock<Panic>,
    on_panic: Option<PanicHandler>,
}

impl Group {
    pub(crate) fn new(term: Shutdown, on_panic: Option<PanicHandler>) -> Arc<Self> {
        Arc::new(Self { term, panic: OnceLock::new(), on_panic })
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        GROUP.try_with(Clone::clone).ok().flatten()
    }

    pub(crate) fn fail(&self, panic: Panic) {
        if let Some(on_panic) = &self.on_panic {
            on_panic(&panic);
        }
        // The first panic is the cause.
        let _ = self.panic.set(panic);
        self.term.trigger();
    }
}

/// Runs `future` in the background under `name`. A panic in it is seen in the handle, and fails the
/// [supervised](crate::supervisor) role that the caller belongs to.
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_in(Group::current(), name, Box::pin(future))
}

/// Runs `future` until it ends or `shutdown` is triggered, whichever is first.
pub fn spawn_until<F>(name: &'static str, shutdown: Shutdown, future: F) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    spawn_until_in(Group::current(), name, shutdown, Box::pin(future))
}

/// Like `spawn_until`, for one connection, request or pod. A panic in it or its subtasks does not
/// fail the role; otherwise any client that can cause the panic could stop the role.
pub fn spawn_isolated<F>(name: &'static str, shutdown: Shutdown, future: F) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    spawn_until_in(None, name, shutdown, Box::pin(future))
}

/// Runs the work of one connection or request to its end; a panic in it fails nothing else.
pub fn detach<F>(name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_in(None, name, Box::pin(future))
}

pub(crate) async fn until(shutdown: Shutdown, future: impl Future<Output = ()>) {
    tokio::select! {
        // Shutdown comes first, so the future cannot mistake a stopped dependency for a failure.
        biased;
        () = shutdown.wait() => {}
        () = future => {}
    }
}

fn spawn_until_in(
    group: Option<Arc<Group>>,
    name: &'static str,
    shutdown: Shutdown,
    future: BoxFuture<'static, ()>,
) -> JoinHandle<()> {
    spawn_in(group, name, Box::pin(until(shutdown, future)))
}

/// The future is boxed, because tokio's task is several kilobytes of code for each type of future.
fn spawn_in<T: Send + 'static>(
    group: Option<Arc<Group>>,
    name: &'static str,
    future: BoxFuture<'static, T>,
) -> JoinHandle<T> {
    let caught = AssertUnwindSafe(future).catch_unwind().map(move |ended| {
        ended.unwrap_or_else(|payload| {
            let panic = Panic::caught(name, &*payload);
            if let Some(group) = Group::current() {
                group.fail(panic);
            }
            std::panic::resume_unwind(payload)
        })
    });
    tokio::spawn(GROUP.scope(group, caught).instrument(tracing::debug_span!("task", name)))
}

/// Runs `work` on a thread that may block.
pub fn blocking<F, R>(work: F) -> JoinHandle<R>
where
    F: FnOnce() -> R + Send + 'static,
    R: Send + 'static,
{
    tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> R + Send>)
}

/// The maximum number of concurrent maintenance threads.
pub(crate) const UPKEEP_THREADS_MAX: usize = 4;

static UPKEEP: Semaphore = Semaphore::const_new(UPKEEP_THREADS_MAX);

/// Runs slow, non-urgent `work` on a dedicated low-priority thread. Returns `None` if it panicked
/// or no thread could be started.
pub async fn upkeep<F, R>(name: &'static str, work: F) -> Option<R>
where
    F: FnOnce() -> R + Send + 'static,
    R: Send + 'static,
{
    let turn = UPKEEP.acquire().await.ok()?;
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        // On Linux, niceness is per thread. It cannot be lowered again, so a pool thread won't do.
        let own = rustix::process::getpriority_process(None).unwrap_or_default();
        let niceness = own.max(UPKEEP_NICENESS);
        if let Err(error) = rustix::process::setpriority_process(None, niceness) {
            tracing::debug!(%error, name, "upkeep runs at the usual priority");
        }
        // The caller may have been cancelled.
        let _ = sender.send(work());
        drop(turn);
    });
    if let Err(error) = thread {
        tracing::error!(%error, name, "cannot start a maintenance thread");
    }
    result.await.ok()
}

/// Between the default of 0 and the maximum of 19, which would starve beside a busy store.
const UPKEEP_NICENESS: i32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn upkeep_runs_at_low_priority_and_returns_none_on_panic() {
        let niceness =
            || rustix::process::getpriority_process(None).expect("Linux knows the priority");
        let before = niceness();
        let running = upkeep("patient", niceness).await;
        assert_eq!(running, Some(UPKEEP_NICENESS.max(before)));
        assert_eq!(niceness(), before, "of that thread alone");
        assert_eq!(upkeep("panics", move || assert!(before > 100, "as it should")).await, None);
        assert_eq!(upkeep("after it", || 7).await, Some(7));
    }
}
