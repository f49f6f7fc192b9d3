//! Keeps a role running: scheduler, controllers, ingress or node agent.
//!
//! A task started with [`tasks::spawn`](crate::tasks::spawn) belongs to the role that started it,
//! directly or through other tasks. If it panics, the role's shutdown is triggered, so that it stops
//! its work and releases its Lease; then the role is started again with backoff. Other roles of the
//! process do not notice.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec, register_int_counter_vec, register_int_gauge_vec};

use crate::backoff::Backoff;
use crate::clock;
use crate::panics::{self, Panic};
use crate::tasks::Shutdown;

const RESTART: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(30) };
/// How long a failed role has to stop by itself before it is dropped.
const STOP_MAX: Duration = Duration::from_secs(10);
/// How long a restarted role must run to count as healthy.
const HEALTHY_AFTER: Duration = Duration::from_secs(3);
/// How long it must run for the backoff to begin again.
const STABLE_AFTER: Duration = Duration::from_secs(120);

static FAILURES: Mutex<BTreeMap<&str, String>> = Mutex::new(BTreeMap::new());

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

tokio::task_local! {
    pub(crate) static GROUP: Option<Arc<Group>>;
}

/// The tasks of one run of a role.
#[derive(Debug)]
pub(crate) struct Group {
    term: Shutdown,
    panic: OnceLock<Panic>,
}

impl Group {
    pub(crate) fn current() -> Option<Arc<Self>> {
        GROUP.try_with(Clone::clone).ok().flatten()
    }

    pub(crate) fn fail(&self, panic: Panic) {
        // The first panic is the cause.
        let _ = self.panic.set(panic);
        self.term.trigger();
    }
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
    FAILURES.lock().clone()
}

/// Runs `start`'s future, and another one after each failure, until `shutdown`. The future must end
/// when the shutdown that it is given is triggered.
pub async fn supervise<F, E>(
    role: &'static str,
    on_error: OnError,
    shutdown: &Shutdown,
    mut start: impl FnMut(Shutdown) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    let mut earlier = 0;
    report(role, None);
    loop {
        let group = Arc::new(Group { term: shutdown.child(), panic: OnceLock::new() });
        let started = clock::now();
        let run = Box::pin(start(group.term.clone()));
        let ended = GROUP.scope(Some(group.clone()), run_once(role, &group, run)).await;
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
            earlier = 0;
        }
        let wait = RESTART.jittered(earlier);
        earlier = earlier.saturating_add(1);
        tracing::error!(role, cause, ?wait, "role failed, restarting");
        report(role, Some(cause));
        if tokio::time::timeout(wait, shutdown.wait()).await.is_ok() {
            return Ok(());
        }
        RESTARTS.with_label_values(&[role]).inc();
    }
}

async fn run_once<E>(
    role: &'static str,
    group: &Group,
    run: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    let overdue = async {
        if tokio::time::timeout(HEALTHY_AFTER, group.term.wait()).await.is_err() {
            report(role, None);
        }
        group.term.wait().await;
        let Some(panic) = group.panic.get() else { return std::future::pending().await };
        report(role, Some(panic.to_string()));
        tokio::time::sleep(STOP_MAX).await;
    };
    tokio::select! {
        ended = panics::catch_async(role, run) => ended.unwrap_or_else(|panic| {
            group.fail(panic);
            Ok(())
        }),
        () = pin!(overdue) => Ok(()),
    }
}

fn report(role: &'static str, failure: Option<String>) {
    UP.with_label_values(&[role]).set(failure.is_none().into());
    match failure {
        Some(cause) => FAILURES.lock().insert(role, cause),
        None => FAILURES.lock().remove(role),
    };
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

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
