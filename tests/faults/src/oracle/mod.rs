//! The guarantees under faults besides linearizability: progress, accurate health, leases and locks.
//!
//! All checks are pure functions of recorded data. Times are microseconds on the observer's clock,
//! which no fault affects.

mod conditions;
mod leases;
mod progress;

#[cfg(test)]
mod tests;

pub use conditions::{Conditions, Life, Member};
pub use leases::Lease;
pub(crate) use leases::check_leases;
pub use progress::{Hold, Observation, Sign};

const MILLISECOND: u64 = 1000;
const SECOND: u64 = 1_000_000;
