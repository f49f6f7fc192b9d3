//! Utilities shared by all roles: clocks, randomness, tasks, backoff and metrics.
//!
//! [`tasks`], their supervision and the monotonic part of [`clock`] need the `runtime` feature,
//! which the pure crates leave off.

pub mod backoff;
pub mod clock;
pub mod config_text;
pub mod ip;
#[cfg(feature = "runtime")]
pub mod metrics;
#[cfg(feature = "runtime")]
pub mod panics;
pub mod release;
pub mod rng;
pub mod size;
pub mod spelling;
#[cfg(feature = "runtime")]
pub mod supervisor;
pub mod table;
#[cfg(feature = "runtime")]
pub mod tasks;
pub mod terminal;
