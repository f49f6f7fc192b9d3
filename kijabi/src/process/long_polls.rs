//! Logs the tasks and requests that hold a thread of the runtime for long.
//!
//! A span of a task is entered for each poll, so this measures the thread's CPU time between entry
//! and exit, which other programs cannot inflate. It costs nothing unless `--log` enables those
//! spans with `kijabi_common::tasks=debug`.

use std::cell::RefCell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tracing::Subscriber;
use tracing::span::Id;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

const TARGET: &str = "kijabi_common::tasks";
/// The span of work for which the runtime's worker has moved to another thread.
const OFFLOADED: &str = "offloaded";
/// The most that one poll should take. An unoptimised build is about ten times slower.
const POLL_MAX: Duration = Duration::from_millis(if cfg!(debug_assertions) { 500 } else { 50 });
/// Polls are logged from this fraction of it.
const LOGGED_FROM: u32 = 5;

thread_local! {
    /// The innermost is last.
    static POLLS: RefCell<Vec<Poll>> = const { RefCell::new(Vec::new()) };
}

/// A span that the thread has entered.
struct Poll {
    began: Duration,
    /// The time of inner spans that were offloaded, or logged themselves.
    excluded: Duration,
}

pub(super) struct LongPolls;

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for LongPolls {
    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        if context.metadata(id).is_some_and(|span| span.target() == TARGET) {
            let poll = Poll { began: thread_cpu_time(), excluded: Duration::ZERO };
            let _ = POLLS.try_with(|polls| polls.borrow_mut().push(poll));
        }
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.metadata(id).filter(|span| span.target() == TARGET) else {
            return;
        };
        let is_offloaded = span.name() == OFFLOADED;
        let long = POLLS.try_with(|polls| {
            let mut polls = polls.borrow_mut();
            let Poll { began, excluded } = polls.pop()?;
            let whole = thread_cpu_time().saturating_sub(began);
            let long =
                Some(whole.saturating_sub(excluded)).filter(|it| *it >= POLL_MAX / LOGGED_FROM);
            if let Some(outer) = polls.last_mut() {
                outer.excluded += if is_offloaded || long.is_some() { whole } else { excluded };
            }
            long
        });
        if let Ok(Some(long)) = long {
            let (cpu_ms, limit_ms) = (long.as_millis(), POLL_MAX.as_millis());
            tracing::debug!(target: TARGET, parent: id, cpu_ms, limit_ms, is_offloaded, "long poll");
        }
    }
}
