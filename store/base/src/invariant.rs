//! The store's invariants. Code, tests and the simulator refer to them by id.
//!
//! [`check!`](crate::check) panics in debug builds and tests. A release build counts the violation
//! and, if the invariant is fatal, stops the member rather than serve wrong data.
//!
//! [`holds!`](crate::holds) checks what one data structure relies on, and is never fatal. An audit
//! walks a whole structure, so it runs only in the simulation.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// An invariant, defined by its variant's doc comment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// WAL-1: an entry is acknowledged only after its frame is durable. Fatal.
    Wal1,
    /// WAL-2: votes and entries reach the disk in the order they were issued. Fatal.
    Wal2,
    /// APPLY-1: state and applied index change in one atomic write. Fatal.
    Apply1,
    /// REV-1: the revision grows by exactly one per mutating command.
    Rev1,
    /// WATCH-1: each event is delivered once, in revision order, without gaps.
    Watch1,
    /// WATCH-2: the events of one revision are delivered atomically.
    Watch2,
    /// WATCH-3: a progress notification for revision r follows all events up to r.
    Watch3,
    /// READ-1: a linearizable read sees every write acknowledged before it began.
    Read1,
    /// LEASE-1: no key expires before TTL after its last acknowledged keepalive.
    Lease1,
    /// AUTH-1: a request is authorized when it takes effect, with the auth revision at which its
    /// caller was authenticated.
    Auth1,
}

impl Invariant {
    /// Whether a violation stops the member.
    pub(crate) fn is_fatal(self) -> bool {
        matches!(self, Self::Wal1 | Self::Wal2 | Self::Apply1)
    }
}

static VIOLATIONS: AtomicU64 = AtomicU64::new(0);
static AUDITS: AtomicBool = AtomicBool::new(false);

/// Makes this process audit its data structures after each change.
pub fn enable_audits() {
    AUDITS.store(true, Ordering::Relaxed);
}

/// Whether data structures are audited.
pub fn audits() -> bool {
    AUDITS.load(Ordering::Relaxed)
}

/// Violations seen since the process started (the metric `invariant_violations_total`).
pub fn violations() -> u64 {
    VIOLATIONS.load(Ordering::Relaxed)
}

/// Called by [`check!`](crate::check) when a condition does not hold.
#[track_caller]
pub fn violated(id: Invariant, detail: std::fmt::Arguments<'_>) {
    report(&id, detail);
    if id.is_fatal() {
        std::process::exit(EXIT_INVARIANT);
    }
}

/// Counts and logs a violation.
///
/// # Panics
/// In a debug build.
#[cold]
#[track_caller]
pub fn report(invariant: &dyn std::fmt::Debug, detail: std::fmt::Arguments<'_>) {
    VIOLATIONS.fetch_add(1, Ordering::Relaxed);
    tracing::error!(?invariant, %detail, "invariant violated");
    #[cfg(debug_assertions)]
    panic!("invariant {invariant:?} violated: {detail}");
}

/// Exit code of a member that stopped itself over a fatal invariant (`EX_SOFTWARE`).
pub(crate) const EXIT_INVARIANT: i32 = 70;

/// Checks an invariant of the catalogue: `check!(Rev1, next == prev + 1, "prev={prev}")`.
#[macro_export]
macro_rules! check {
    ($id:ident, $condition:expr, $($detail:tt)+) => {
        if !$condition {
            $crate::invariant::violated($crate::invariant::Invariant::$id, format_args!($($detail)+));
        }
    };
}

/// Checks an invariant that is named by its condition: `holds!(a <= b, "{a} after {b}")`.
#[macro_export]
macro_rules! holds {
    ($condition:expr, $($detail:tt)+) => {
        if !$condition {
            $crate::invariant::report(&stringify!($condition), format_args!($($detail)+));
        }
    };
}
