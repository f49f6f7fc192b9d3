//! Catches, logs and counts panics, so that a panic fails one piece of work and not its role.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::LazyLock;

use futures::FutureExt as _;
use prometheus::{IntCounterVec, register_int_counter_vec};

static PANICS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!("kijabi_task_panics_total", "Panics that were caught.", &["task"])
        .expect("the name is well-formed and registered once")
});

/// A panic that was caught.
#[derive(Clone, Debug)]
pub struct Panic {
    task: &'static str,
    message: String,
}

impl fmt::Display for Panic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} panicked: {}", self.task, self.message)
    }
}

impl Panic {
    /// The panic message.
    pub fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn caught(task: &'static str, payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref::<&str>().copied();
        let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        let message = text.unwrap_or("no message").to_owned();
        PANICS.with_label_values(&[task]).inc();
        tracing::error!(task, panic = message, "task panicked");
        Self { task, message }
    }
}

/// Runs `work` and catches its panic.
pub fn catch<T>(task: &'static str, work: impl FnOnce() -> T) -> Result<T, Panic> {
    std::panic::catch_unwind(AssertUnwindSafe(work)).map_err(|it| Panic::caught(task, &*it))
}

/// Awaits `future` and catches its panic.
pub fn catch_async<F: Future>(
    task: &'static str,
    future: F,
) -> impl Future<Output = Result<F::Output, Panic>> {
    // Combinators keep one copy of the future in memory; an async block would keep two.
    let caught = AssertUnwindSafe(future).catch_unwind();
    caught.map(move |ended| ended.map_err(|it| Panic::caught(task, &*it)))
}

/// How often `task` has panicked in this process.
pub fn count(task: &str) -> u64 {
    PANICS.with_label_values(&[task]).get()
}
