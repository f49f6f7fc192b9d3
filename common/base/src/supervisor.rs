//! Keeps a role running.
//!
//! A task started with [`tasks::spawn`](crate::tasks::spawn) belongs to the role that started it,
//! directly or through other tasks. If it panics, the role's shutdown is triggered, so that it stops
//! its work and releases its Lease; then the role is started again with backoff. Other roles of the
//! process do not notice. The tasks of a server have an [`Owner`] instead, which restarts each alone.

mod owner;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::pin::pin;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec, register_int_counter_vec, register_int_gauge_vec};

pub use self::owner::Owner;
use crate::backoff::Backoff;
use crate::clock;
use crate::panics::{self, Panic};
use crate::tasks::{GROUP, Group, Shutdown};

const RESTART: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(30) };
/// How long a failed role has to stop by itself before it is dropped.
const STOP_MAX: Duration = Duration::from_secs(10);
/// How long a restarted role must run to count as healthy.
const HEALTHY_AFTER: Duration = Duration::from_secs(3);
/// How long it must run for the backoff to reset.
const STABLE_AFTER: Duration = Duration::from_secs(120);

static FAILURES: Mutex<BTreeMap<Unit, String>> = Mutex::new(BTreeMap::new());

static UP: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    register_int_gauge_vec!(
        "kijabi_role_up",
        "0 from a role's failure until it runs again.",
        &["role"]
    )
    .expect("the name is well-formed and registered once")
});

static RESTARTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!("kijabi_role_restarts_total", "Restarts after a failure.", &["role"])
        .expect("the name is well-formed and registered once")
});

/// What is restarted as a whole: a role, or one task of an [`Owner`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Unit {
    role: &'static str,
    task: &'static str,
    /// The IDs of the owner and of its task; `None` for a whole role.
    numbers: Option<(u64, u64)>,
}

/// What happens when a role returns an error. After a panic it is always restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnError {
    /// The error goes to the caller.
    Return,
    /// The role is restarted, because the process has other work that must go on.
    Restart,
}

/// Fails the role that the calling task belongs to; false if there is none.
pub fn fail(panic: Panic) -> bool {
    Group::current().map(|group| group.fail(panic)).is_some()
}

/// The roles of this process that have failed and are not healthy again yet, with the causes.
pub fn failures() -> BTreeMap<&'static str, String> {
    FAILURES.lock().iter().map(|(unit, cause)| (unit.role, cause.clone())).collect()
}

/// Calls `start`, and `on_panic` if any task spawned from it panics, directly or indirectly. For
/// components that cannot be restarted in a running process.
pub fn adopt<T>(on_panic: impl Fn(&Panic) + Send + Sync + 'static, start: impl FnOnce() -> T) -> T {
    GROUP.sync_scope(Some(Group::new(Shutdown::new(), Some(Box::new(on_panic)))), start)
}

/// Runs `start`'s future, and another one after each failure, until `shutdown`. The future must end
/// when the shutdown that it is given is triggered.
pub async fn supervise<F, E>(
    role: &'static str,
    on_error: OnError,
    shutdown: &Shutdown,
    start: impl FnMut(Shutdown) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    restart_loop(Unit { role, task: role, numbers: None }, on_error, shutdown, start).await
}

async fn restart_loop<F, E>(
    unit: Unit,
    on_error: OnError,
    shutdown: &Shutdown,
    mut start: impl FnMut(Shutdown) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    let (role, mut retries) = (unit.role, RESTART.retries());
    report(unit, None);
    loop {
        let group = Group::new(shutdown.child(), None);
        let started = clock::now();
        let run = Box::pin(start(group.term.clone()));
        let ended = GROUP.scope(Some(group.clone()), run_once(unit, &group, run)).await;
        group.term.trigger();
        let cause = match (group.panic.get(), ended) {
            (Some(panic), _) => panic.to_string(),
            (None, Err(error)) if on_error == OnError::Restart => format!("{error:#}"),
            (None, ended) => return ended,
        };
        if shutdown.is_triggered() {
            tracing::warn!(role, cause, "role failed while it was stopping");
            return Ok(());
        }
        if started.elapsed() >= STABLE_AFTER {
            retries.reset();
        }
        let wait = retries.failed();
        let what = if unit.numbers.is_some() { "task" } else { "role" };
        tracing::error!(role, cause, ?wait, "{what} failed, restarting");
        report(unit, Some(cause));
        if tokio::time::timeout(wait, shutdown.wait()).await.is_ok() {
            return Ok(());
        }
        RESTARTS.with_label_values(&[role]).inc();
    }
}

async fn run_once<E>(
    unit: Unit,
    group: &Group,
    run: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    let overdue = async {
        if tokio::time::timeout(HEALTHY_AFTER, group.term.wait()).await.is_err() {
            report(unit, None);
        }
        group.term.wait().await;
        let Some(panic) = group.panic.get() else { return std::future::pending().await };
        report(unit, Some(panic.to_string()));
        tokio::time::sleep(STOP_MAX).await;
    };
    tokio::select! {
        ended = panics::catch_async(unit.task, run) => ended.unwrap_or_else(|panic| {
            group.fail(panic);
            Ok(())
        }),
        () = pin!(overdue) => Ok(()),
    }
}

fn report(unit: Unit, failure: Option<String>) {
    let mut failures = FAILURES.lock();
    match failure {
        Some(cause) => failures.insert(unit, cause),
        None => failures.remove(&unit),
    };
    let is_up = failures.keys().all(|failed| failed.role != unit.role);
    UP.with_label_values(&[unit.role]).set(is_up.into());
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Arc, OnceLock};

    use super::*;
    use crate::tasks;

    async fn dies() {
        tokio::task::yield_now().await;
        panic!("as the test wants");
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_in_a_task_of_a_task_stops_and_restarts_the_role() {
        let (shutdown, runs, clean_stops) = (Shutdown::new(), AtomicU32::new(0), AtomicU32::new(0));
        let role = async |term: Shutdown| {
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                tasks::spawn("outer", async { drop(tasks::spawn("inner", dies())) });
            } else {
                assert_eq!(failures()["nested"], "inner panicked: as the test wants");
                tokio::time::sleep(HEALTHY_AFTER * 2).await;
                assert!(!failures().contains_key("nested"));
                shutdown.trigger();
            }
            term.wait().await;
            clean_stops.fetch_add(1, Ordering::Relaxed);
            Ok::<_, String>(())
        };
        let supervised = supervise("nested", OnError::Return, &shutdown, role);
        tokio::time::timeout(STABLE_AFTER, supervised).await.unwrap().unwrap();
        assert_eq!((runs.into_inner(), clean_stops.into_inner()), (2, 2));
        assert_eq!(panics::count("inner"), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_of_an_isolated_task_or_its_children_leaves_the_role_running() {
        let role = async |term: Shutdown| {
            let tenant = async { tasks::spawn("child", dies()).await.unwrap() };
            assert!(tasks::spawn_isolated("tenant", term.clone(), tenant).await.is_err());
            if term.is_triggered() { Ok(()) } else { Err("still running") }
        };
        let shutdown = Shutdown::new();
        let supervised = supervise("isolated", OnError::Return, &shutdown, role);
        assert_eq!(tokio::time::timeout(STABLE_AFTER, supervised).await, Ok(Err("still running")));
        assert_eq!(panics::count("tenant"), 1);
    }

    #[tokio::test]
    async fn the_panic_of_an_adopted_task_is_reported() {
        let seen = Arc::new(OnceLock::new());
        let told = seen.clone();
        let on_panic = move |panic: &Panic| told.set(panic.to_string()).unwrap();
        assert!(adopt(on_panic, || tasks::spawn("adopted", dies())).await.is_err());
        assert_eq!(seen.get().unwrap(), "adopted panicked: as the test wants");
    }

    #[tokio::test(start_paused = true)]
    async fn a_role_that_cannot_start_is_retried_with_backoff() {
        let (shutdown, mut runs, started) = (Shutdown::new(), 0, clock::now());
        let role = |_| {
            runs += 1;
            std::future::ready(if runs < 5 { Err("port in use") } else { Ok(()) })
        };
        supervise("failing", OnError::Restart, &shutdown, role).await.unwrap();
        assert!((11..=19).contains(&started.elapsed().as_secs()), "1, 2, 4 and 8 s with jitter");
        assert_eq!(RESTARTS.with_label_values(&["failing"]).get(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_role_that_does_not_stop_is_dropped() {
        let (shutdown, mut runs) = (Shutdown::new(), 0);
        let role = |_| {
            runs += 1;
            let is_first = runs == 1;
            async move {
                if is_first {
                    tasks::spawn("watch", dies());
                    std::future::pending::<()>().await;
                }
                Err("second run")
            }
        };
        assert_eq!(supervise("stuck", OnError::Return, &shutdown, role).await, Err("second run"));
    }
}
