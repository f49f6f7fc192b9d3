//! The worker loop of every controller: takes keys from the queue, reconciles them and retries with
//! backoff.
//!
//! Errors such as conflicts are routine. Retries are counted in `workqueue_retries_total`, and a
//! persistent failure is logged each time their number doubles.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kijabi_client::{WorkQueue, metrics};
use kijabi_common::clock::{self, Instant};
use kijabi_common::{panics, tasks};
use parking_lot::Mutex;

use crate::caches::Inputs;
use crate::error::{Error, is_namespace_terminating};
use crate::{Context, limits};

/// One controller's work on one key.
pub(crate) trait Reconcile: Send + Sync + 'static {
    type Key: Ord + Clone + Send + Sync + fmt::Display + 'static;
    /// For logs.
    const NAME: &'static str;

    /// Syncs one key. `Some(delay)` requeues it.
    fn reconcile(
        &self,
        key: &Self::Key,
    ) -> impl Future<Output = Result<Option<Duration>, Error>> + Send;
}

/// A [`Reconcile`] with boxed futures, so that the worker loop is compiled once per key type and
/// idle workers stay small.
trait Controller: Send + Sync {
    type Key;

    fn name(&self) -> &'static str;

    fn sync<'a>(&'a self, key: &'a Self::Key) -> BoxFuture<'a, Result<Option<Duration>, Error>>;
}

impl<R: Reconcile> Controller for R {
    type Key = R::Key;

    fn name(&self) -> &'static str {
        R::NAME
    }

    fn sync<'a>(&'a self, key: &'a R::Key) -> BoxFuture<'a, Result<Option<Duration>, Error>> {
        Box::pin(self.reconcile(key))
    }
}

/// Consecutive failures of a key before it is logged; they take more than a second.
const LOG_AFTER_FAILURES: u32 = 8;
/// Many keys may fail for one reason, so a controller logs at most once in this time.
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// Starts `count` workers on `queue`. They wait for the controller's caches to sync, or they would
/// recreate objects that exist.
pub(crate) fn spawn<R: Reconcile>(
    context: &Context,
    caches: Inputs<'_>,
    controller: Arc<R>,
    queue: Arc<WorkQueue<R::Key>>,
    count: usize,
) {
    spawn_workers(context, caches, controller, queue, count);
}

fn spawn_workers<K: Ord + Clone + Send + Sync + fmt::Display + 'static>(
    context: &Context,
    caches: Inputs<'_>,
    controller: Arc<dyn Controller<Key = K>>,
    queue: Arc<WorkQueue<K>>,
    count: usize,
) {
    let name = controller.name();
    queue.measure(name);
    let listed = caches.start(name, &context.term);
    let log_limiter = Arc::new(LogLimiter::default());
    for _ in 0..count {
        let mut listed = listed.clone();
        let work = work(controller.clone(), queue.clone(), log_limiter.clone());
        let worker = tasks::spawn_until(name, context.term.clone(), async move {
            for one in &mut listed {
                if one.wait_for(|listed| *listed).await.is_err() {
                    return;
                }
            }
            work.await;
        });
        context.workers.lock().push(worker);
    }
}

async fn work<K: Ord + Clone + Send + Sync + fmt::Display + 'static>(
    controller: Arc<dyn Controller<Key = K>>,
    queue: Arc<WorkQueue<K>>,
    log_limiter: Arc<LogLimiter>,
) {
    let name = controller.name();
    loop {
        let key = queue.next().await;
        let began = clock::now();
        let sync = panics::catch_async(name, async { controller.sync(&key).await });
        let (outcome, busy) = longest_poll(sync).await;
        let outcome = outcome.unwrap_or_else(|panic| {
            tracing::error!(controller = name, %key, "reconcile panicked");
            Err(Error::Retry(panic.to_string()))
        });
        metrics::worked(name, began.elapsed());
        release(&queue, &key, busy);
        match outcome {
            Ok(again) => {
                let failures = queue.forget(&key);
                if failures >= LOG_AFTER_FAILURES {
                    tracing::info!(controller = name, %key, failures, "reconcile succeeded again");
                }
                if let Some(wait) = again {
                    queue.add_after(key, wait);
                }
            }
            Err(Error::CacheBehind) => queue.add_after(key, limits::CACHE_POLL),
            // The object is about to go, unless the server meant an earlier namespace of that name.
            Err(Error::Api(error)) if is_namespace_terminating(&error) => {
                queue.forget(&key);
                queue.add_after(key, limits::NAMESPACE_POLL);
            }
            Err(error) => {
                metrics::retried(name);
                let failures = queue.retry(key.clone());
                match log_limiter.next(failures, clock::now()) {
                    Some(others) => tracing::warn!(
                        controller = name, %key, %error, failures, others, "reconcile failed, retrying"
                    ),
                    None => tracing::debug!(controller = name, %key, %error, "trying again"),
                }
            }
        }
    }
}

/// Runs `future` and measures its longest stretch of computing without a wait.
async fn longest_poll<T>(future: impl Future<Output = T>) -> (T, Duration) {
    let mut future = std::pin::pin!(future);
    let mut longest = Duration::ZERO;
    let output = std::future::poll_fn(|context| {
        let (start, began) = (thread_time(), clock::now());
        let polled = future.as_mut().poll(context);
        // The bound matters under a simulated clock, where computing takes no time.
        longest = longest.max(thread_time().saturating_sub(start).min(began.elapsed()));
        polled
    })
    .await;
    (output, longest)
}

/// CPU time of this thread. By the wall clock, every sync is expensive on a busy machine.
fn thread_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Marks a key as done, after a cooldown if its sync was expensive. A sync reads all of an owner's
/// pods and every pod event queues one, so without batching a rollout would take quadratic time.
fn release<K: Ord + Clone + Send + Sync + 'static>(
    queue: &Arc<WorkQueue<K>>,
    key: &K,
    busy: Duration,
) {
    if busy < limits::CHEAP_SYNC {
        return queue.done(key);
    }
    let (queue, key) = (queue.clone(), key.clone());
    tasks::spawn("rest", async move {
        tokio::time::sleep((busy * limits::COOLDOWN_FACTOR).min(limits::COOLDOWN_MAX)).await;
        queue.done(&key);
    });
}

/// When a controller last logged a failure, and how many it has suppressed since.
#[derive(Debug, Default)]
struct LogLimiter(Mutex<(Option<Instant>, usize)>);

impl LogLimiter {
    /// If this failure should be logged, the number suppressed before it.
    fn next(&self, failures: u32, now: Instant) -> Option<usize> {
        if failures < LOG_AFTER_FAILURES || !failures.is_power_of_two() {
            return None;
        }
        let mut state = self.0.lock();
        if state.0.is_some_and(|last| now.duration_since(last) < LOG_PERIOD) {
            state.1 += 1;
            return None;
        }
        let others = std::mem::take(&mut state.1);
        state.0 = Some(now);
        Some(others)
    }
}

#[cfg(test)]
mod tests {
    use kijabi_common::tasks::Shutdown;

    use super::*;

    #[test]
    fn repeated_failures_are_logged_with_a_rate_limit() {
        let log_limiter = LogLimiter::default();
        let start = clock::now();
        let logged: Vec<u32> =
            (1..200).filter(|&n| log_limiter.next(n, start + LOG_PERIOD * n).is_some()).collect();
        assert_eq!(logged, [8, 16, 32, 64, 128]);
        let later = start + LOG_PERIOD * 500;
        let logged: Vec<_> = (0..9).filter_map(|_| log_limiter.next(8, later)).collect();
        assert_eq!(logged, [0], "one line for nine keys");
        assert_eq!(log_limiter.next(8, later + LOG_PERIOD), Some(8));
    }

    struct Failing;

    impl Reconcile for Failing {
        type Key = &'static str;
        const NAME: &'static str = "always-failing";

        async fn reconcile(&self, _: &Self::Key) -> Result<Option<Duration>, Error> {
            Err(Error::Retry("it never works".to_owned()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_controller_that_always_fails_can_be_seen() {
        let queue = Arc::new(WorkQueue::new());
        queue.add("key");
        let shutdown = Shutdown::new();
        let work = work(Arc::new(Failing), queue, Arc::default());
        let worker = tasks::spawn_until("test", shutdown.clone(), work);
        while metrics::retries(Failing::NAME) < 10 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        shutdown.trigger();
        worker.await.unwrap();
    }

    struct Panicking(tokio::sync::mpsc::Sender<&'static str>);

    impl Reconcile for Panicking {
        type Key = &'static str;
        const NAME: &'static str = "panicking";

        async fn reconcile(&self, key: &Self::Key) -> Result<Option<Duration>, Error> {
            assert!(*key != "bad" || panics::count(Self::NAME) >= 3, "as the test wants");
            self.0.send(key).await.unwrap();
            Ok(None)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_panics_is_retried_while_others_go_on() {
        let (queue, (sender, mut done)) =
            (Arc::new(WorkQueue::new()), tokio::sync::mpsc::channel(2));
        queue.add("bad");
        queue.add("good");
        tasks::spawn("test", work(Arc::new(Panicking(sender)), queue, Arc::default()));
        assert_eq!((done.recv().await, done.recv().await), (Some("good"), Some("bad")));
        assert_eq!(metrics::retries(Panicking::NAME), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn an_expensive_key_rests_without_delaying_others_or_losing_changes() {
        let queue = Arc::new(WorkQueue::new());
        queue.add("large");
        let start = clock::now();
        release(&queue, &queue.next().await, Duration::from_secs(9));
        queue.add("large");
        queue.add("small");
        assert_eq!((queue.next().await, start.elapsed()), ("small", Duration::ZERO));
        assert_eq!((queue.next().await, start.elapsed()), ("large", limits::COOLDOWN_MAX));
    }
}
