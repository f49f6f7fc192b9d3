//! The long-lived tasks of a server, each restarted alone.
//!
//! Restarting a whole API server because one stored object makes a task panic would fail again at
//! each start, and leave no server through which the object could be deleted.

use std::convert::Infallible;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

use super::{FAILURES, OnError, Unit, report, restart_loop};
use crate::tasks::{self, Shutdown};

/// Owns long-lived tasks. One that panics is counted and started again with backoff, and the role is
/// unhealthy until that task has run for a while.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    role: &'static str,
    number: u64,
}

/// Makes one run of a task. Boxed, so that supervision is compiled once and not for each task.
type Start = Box<dyn FnMut(Shutdown) -> BoxFuture<'static, ()> + Send>;

/// Clears a task's recorded failure when the task ends for good.
struct Registered(Unit);

impl Drop for Registered {
    fn drop(&mut self) {
        report(self.0, None);
    }
}

fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Owner {
    /// An owner whose tasks count as `role` in logs and metrics.
    pub fn new(role: &'static str) -> Self {
        Self { role, number: next_number() }
    }

    /// The cause of a failure, if one of this owner's tasks has not recovered yet.
    pub fn check(self) -> Result<(), String> {
        let is_own = |unit: &Unit| unit.numbers.is_some_and(|(owner, _)| owner == self.number);
        let failures = FAILURES.lock();
        failures.iter().find(|(unit, _)| is_own(unit)).map_or(Ok(()), |(_, why)| Err(why.clone()))
    }

    async fn run(self, task: &'static str, shutdown: &Shutdown, mut start: Start) {
        let unit = Unit { role: self.role, task, numbers: Some((self.number, next_number())) };
        let _registered = Registered(unit);
        let start = move |stop: Shutdown| start(stop).map(Ok::<(), Infallible>);
        let Ok(()) = restart_loop(unit, OnError::Return, shutdown, start).await;
    }

    /// Runs `start`'s future in the background, and another one after each panic. The future must end when
    /// the shutdown that it is given is triggered.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(
        self,
        task: &'static str,
        shutdown: &Shutdown,
        mut start: impl FnMut(Shutdown) -> F + Send + 'static,
    ) -> JoinHandle<()> {
        self.spawn_boxed(task, shutdown.clone(), Box::new(move |stop| Box::pin(start(stop))))
    }

    fn spawn_boxed(self, task: &'static str, shutdown: Shutdown, start: Start) -> JoinHandle<()> {
        tasks::detach(task, async move { self.run(task, &shutdown, start).await })
    }

    /// Like `spawn`, for a future that is dropped at shutdown.
    pub fn spawn_until<F: Future<Output = ()> + Send + 'static>(
        self,
        task: &'static str,
        shutdown: &Shutdown,
        mut start: impl FnMut() -> F + Send + 'static,
    ) -> JoinHandle<()> {
        self.spawn(task, shutdown, move |stop| tasks::until(stop, start()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::super::{HEALTHY_AFTER, UP, failures};
    use super::*;
    use crate::panics;

    #[tokio::test(start_paused = true)]
    async fn a_task_is_restarted_alone_and_its_owner_is_unhealthy_meanwhile() {
        let (owner, other) = (Owner::new("server"), Owner::new("server"));
        let (shutdown, (started, mut starts)) = (Shutdown::new(), mpsc::channel(8));
        let tasks = [("sound", 0), ("faulty", 2)].map(|(name, panics)| {
            let (started, mut runs) = (started.clone(), 0);
            owner.spawn_until(name, &shutdown, move || {
                runs += 1;
                started.try_send((name, runs)).unwrap();
                async move {
                    assert!(runs > panics, "as the test wants");
                    std::future::pending::<()>().await;
                }
            })
        });
        for wanted in [("sound", 1), ("faulty", 1), ("faulty", 2), ("faulty", 3)] {
            assert_eq!(starts.recv().await, Some(wanted));
        }
        assert_eq!(owner.check().unwrap_err(), "faulty panicked: as the test wants");
        assert_eq!((other.check(), UP.with_label_values(&["server"]).get()), (Ok(()), 0));
        tokio::time::sleep(HEALTHY_AFTER * 2).await;
        assert_eq!((owner.check(), UP.with_label_values(&["server"]).get()), (Ok(()), 1));
        assert_eq!(panics::count("faulty"), 2);
        shutdown.trigger();
        for task in tasks {
            task.await.unwrap();
        }
        assert!(starts.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_is_stopped_while_it_fails_leaves_no_failure() {
        let (owner, shutdown) = (Owner::new("stopped"), Shutdown::new());
        let task = owner.spawn_until("failing", &shutdown, || async { panic!("as wanted") });
        tokio::time::sleep(HEALTHY_AFTER * 2).await;
        assert!(failures().contains_key("stopped"));
        shutdown.trigger();
        task.await.unwrap();
        assert!(!failures().contains_key("stopped"));
    }
}
