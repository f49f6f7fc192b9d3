//! Runs a test's threads under loom's scheduler, which may switch before each operation of [`sync`].
//!
//! The primitives are the real ones, so memory is sequentially consistent: this finds wrong orders
//! of operations and deadlocks, but not an `Ordering` that is too weak.

pub mod sync;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

/// Replaces the seeds of [`seeded`]: `FIRST..END`.
const SEEDS_VARIABLE: &str = "KIJABI_INTERLEAVE_SEEDS";
/// loom's default is too small for a debug build.
const STACK_WORDS: usize = 1 << 18;
const SWITCHES_MAX: usize = 200_000;
/// This many waits without any progress are a deadlock.
const WAITS_MAX: u32 = 5_000;
/// The turns that a thread may sit out, as if it had lost its core.
const STALL_TURNS_MAX: u32 = 64;

/// The work of one thread.
pub type Job = Box<dyn FnOnce() + Send>;

enum Schedule {
    /// loom branches at each access to this.
    Exhaustive(loom::sync::atomic::AtomicUsize),
    /// Switches at one in `odds` operations.
    Seeded { rng: RefCell<SmallRng>, odds: u32 },
}

/// One execution. All its threads are coroutines of the test's thread.
struct Execution {
    schedule: Schedule,
    is_concurrent: Cell<bool>,
    waits: Cell<u32>,
}

thread_local! {
    static EXECUTION: RefCell<Option<Rc<Execution>>> = const { RefCell::new(None) };
    static FAILURE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `scenario` once for each seed, which also draws its schedule. Returns the first panic.
pub fn seeded(count: u64, scenario: impl Fn(u64) + Send + Sync + 'static) -> Result<(), String> {
    let seeds = std::env::var(SEEDS_VARIABLE).map_or(0..count, |text| {
        let range = text.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
        range.unwrap_or_else(|| panic!("{SEEDS_VARIABLE} must be FIRST..END"))
    });
    let scenario = Arc::new(scenario);
    for seed in seeds {
        let (mut builder, scenario) = (loom::model::Builder::new(), Arc::clone(&scenario));
        builder.expect_explicit_explore = true;
        let schedule = move || {
            let mut rng = SmallRng::seed_from_u64(!seed);
            Schedule::Seeded { odds: 1 << rng.random_range(1..5_u32), rng: rng.into() }
        };
        check(builder, schedule, move || scenario(seed))
            .map_err(|panic| format!("{SEEDS_VARIABLE}={seed}..{}: {panic}", seed + 1))?;
    }
    Ok(())
}

/// Runs `scenario` under the schedules with at most this many preemptions. Returns the first panic.
/// It must be deterministic and have two threads: two that wait for a third would never finish.
pub fn exhaustive(
    preemptions: usize,
    scenario: impl Fn() + Send + Sync + 'static,
) -> Result<(), String> {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(preemptions);
    check(builder, || Schedule::Exhaustive(0.into()), scenario)
}

fn check(
    mut builder: loom::model::Builder,
    schedule: impl Fn() -> Schedule + Send + Sync + 'static,
    scenario: impl Fn() + Send + Sync + 'static,
) -> Result<(), String> {
    builder.max_branches = SWITCHES_MAX;
    let scenario = Arc::new(scenario);
    let execute = move || {
        let (is_concurrent, waits, scenario) = (false.into(), 0.into(), Arc::clone(&scenario));
        EXECUTION.set(Some(Rc::new(Execution { schedule: schedule(), is_concurrent, waits })));
        spawn(Box::new(move || scenario())).join().expect("its panic is caught");
        EXECUTION.set(None);
        stop_if_failed();
    };
    let result = catch_unwind(AssertUnwindSafe(|| builder.check(execute)));
    EXECUTION.set(None);
    match (FAILURE.take(), result) {
        (Some(failure), _) => Err(failure),
        (None, Err(panic)) => resume_unwind(panic),
        (None, Ok(())) => Ok(()),
    }
}

/// Runs at most four jobs concurrently, within a scenario.
pub fn together(mut jobs: Vec<Job>) {
    let execution = EXECUTION.with_borrow(Clone::clone).expect("a scenario is running");
    execution.is_concurrent.set(true);
    let own = jobs.remove(0);
    let threads: Vec<_> = jobs.into_iter().map(spawn).collect();
    run(own);
    for thread in threads {
        thread.join().expect("its panic is caught");
    }
    execution.is_concurrent.set(false);
    stop_if_failed();
}

fn spawn(job: Job) -> loom::thread::JoinHandle<()> {
    let builder = loom::thread::Builder::new().stack_size(STACK_WORDS);
    builder.spawn(move || run(job)).expect("a coroutine starts")
}

/// Keeps a panic from loom, which would abort when it unwinds the other threads.
fn run(job: Job) {
    let Err(panic) = catch_unwind(AssertUnwindSafe(job)) else { return };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned();
    FAILURE.set(FAILURE.take().or(Some(text)));
}

fn stop_if_failed() {
    if FAILURE.with_borrow(Option::is_some) {
        resume_unwind(Box::new(()));
    }
}

fn concurrent() -> Option<Rc<Execution>> {
    // Other destructors of a thread may lock after this variable is gone.
    let execution = EXECUTION.try_with(|it| it.borrow().clone()).ok()?;
    execution.filter(|it| it.is_concurrent.get())
}

/// Lets other jobs run, if the schedule says so. Does nothing outside [`together`].
pub fn may_switch() {
    let Some(execution) = concurrent() else { return };
    execution.waits.set(0);
    match &execution.schedule {
        Schedule::Exhaustive(shared) => {
            shared.fetch_add(1, SeqCst);
        }
        Schedule::Seeded { rng, odds } => {
            let turns = {
                let mut rng = rng.borrow_mut();
                let most = if rng.random_ratio(1, 8) { STALL_TURNS_MAX } else { 1 };
                if rng.random_ratio(1, *odds) { rng.random_range(1..=most) } else { 0 }
            };
            (0..turns).for_each(|_| loom::thread::yield_now());
        }
    }
}

/// Lets the other jobs run until `attempt` succeeds. Panics if none of them can go on.
pub fn wait_for<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        let execution = concurrent().expect("only a job waits");
        let waits = (execution.waits.get() + 1) % WAITS_MAX;
        execution.waits.set(waits);
        assert!(waits > 0, "deadlock");
        loom::thread::yield_now();
    }
}
