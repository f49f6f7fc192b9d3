//! Runtime limits on an evaluation.
//!
//! Cost is Kubernetes' measure, which users see in errors. It understates some operations, so
//! actual work is counted and limited separately.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use regex::Regex;

use kijabi_model::structural::{PATTERN_BYTES_MAX, compile_within};

/// The cost limit of one evaluation.
pub const CALL_MAX: u64 = 1_000_000;
/// The work limit of one evaluation in steps and bytes: a few tenths of a second.
// Differs from Kubernetes: it counts only the cost.
const WORK_MAX: usize = 64 << 20;

/// The compiled size that most patterns fit in. Each compilation counts as this much work.
const PATTERN_BYTES: usize = 64 << 10;

/// The work that counts as one unit of cost.
const WORK_PER_COST: u64 = WORK_MAX as u64 / CALL_MAX;

thread_local! {
    /// What is left for the evaluations of the current [`within`].
    static ALLOWANCE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Calls `attempt`, whose evaluations together may cost less than `allowance`. Returns its result and
/// what is left, or `None` if they were cut short. Compilation is not limited.
pub fn within<T>(allowance: u64, attempt: impl FnOnce() -> T) -> Option<(T, u64)> {
    /// Also ends the allowance after a panic.
    struct Restore(Option<u64>);

    impl Drop for Restore {
        fn drop(&mut self) {
            ALLOWANCE.set(self.0);
        }
    }

    let _restore = Restore(ALLOWANCE.replace(Some(allowance)));
    let result = attempt();
    ALLOWANCE.get().filter(|left| *left > 0).map(|left| (result, left))
}

/// An evaluation error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The expression cannot be evaluated with these values.
    Failed(Arc<str>),
    /// A limit was exceeded.
    TooCostly,
}

impl Fault {
    pub(super) fn new(text: impl Into<Arc<str>>) -> Self {
        Self::Failed(text.into())
    }

    pub(super) fn no_overload() -> Self {
        Self::new("no such overload")
    }

    /// Whether no operator or function takes arguments of these types.
    pub fn is_no_overload(&self) -> bool {
        *self == Self::no_overload()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(text) => f.write_str(text),
            Self::TooCostly => f.write_str("operation cancelled: actual cost limit exceeded"),
        }
    }
}

/// Tracks the cost and work of one evaluation.
#[derive(Debug)]
pub struct Meter {
    cost: u64,
    cost_max: u64,
    work: usize,
    work_max: usize,
    /// The most recently compiled pattern; a loop usually repeats the same one.
    pattern: Option<(Box<str>, Regex)>,
}

impl Meter {
    /// The larger of the cost and the work so far, in units of cost.
    pub(super) fn effort(&self) -> u64 {
        self.cost.max(self.work as u64 / WORK_PER_COST)
    }

    /// Runs one evaluation, and charges it to the allowance if there is one.
    pub(super) fn allowed<T>(&mut self, evaluate: impl FnOnce(&mut Self) -> T) -> T {
        let Some(left) = ALLOWANCE.get() else { return evaluate(self) };
        let limits = (self.cost_max, self.work_max);
        self.cost_max = self.cost_max.min(left);
        self.work_max = (self.work_max as u64).min(left.saturating_mul(WORK_PER_COST)) as usize;
        let result = evaluate(self);
        (self.cost_max, self.work_max) = limits;
        ALLOWANCE.set(ALLOWANCE.get().map(|left| left.saturating_sub(self.effort())));
        result
    }

    /// A meter with the cost limit `cost_max`.
    pub fn new(cost_max: u64) -> Self {
        Self { cost: 0, cost_max, work: 0, work_max: WORK_MAX, pattern: None }
    }

    /// What it has cost so far.
    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// Adds `cost`, and fails once the budget is spent.
    pub fn charge(&mut self, cost: u64) -> Result<(), Fault> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.cost_max { Err(Fault::TooCostly) } else { Ok(()) }
    }

    /// Counts steps or allocated bytes against the work limit.
    pub(super) fn work(&mut self, steps: usize) -> Result<(), Fault> {
        self.work = self.work.saturating_add(steps);
        if self.work > self.work_max { Err(Fault::TooCostly) } else { Ok(()) }
    }

    /// Compiles a non-constant regular expression.
    pub(super) fn compile(&mut self, pattern: &str) -> Result<&Regex, Fault> {
        let last = self.pattern.take().filter(|(last, _)| **last == *pattern);
        let compiled = match last {
            Some((_, compiled)) => compiled,
            None => self.compile_uncached(pattern)?,
        };
        Ok(&self.pattern.insert((pattern.into(), compiled)).1)
    }

    fn compile_uncached(&mut self, pattern: &str) -> Result<Regex, Fault> {
        self.work(pattern.len() + PATTERN_BYTES)?;
        let mut compiled = compile_within(pattern, PATTERN_BYTES);
        if matches!(compiled, Err(regex::Error::CompiledTooBig(_))) {
            self.work(PATTERN_BYTES_MAX * 4)?;
            compiled = compile_within(pattern, PATTERN_BYTES_MAX);
        }
        compiled.map_err(|_| Fault::new(format!("error parsing regexp: `{pattern}`")))
    }
}
