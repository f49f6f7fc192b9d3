//! What a cluster owes under faults besides linearizability: progress, true health, leases, locks.
//!
//! Everything here is a pure function of recorded data. Times are microseconds on the observer's
//! clock, which no fault touches.

mod conditions;
mod leases;
mod progress;

#[cfg(test)]
mod tests;

pub use conditions::{Conditions, Life, Member};
pub use leases::{Lease, check_leases};
pub use progress::{Demand, Hold, Observation, Sign};

const MILLISECOND: u64 = 1000;
const SECOND: u64 = 1_000_000;
