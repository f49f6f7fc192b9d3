//! What every role shares: the one way to read a clock, draw a random number or start a task.
//!
//! [`tasks`] and the monotonic part of [`clock`] need the feature `runtime`; pure crates do without.

pub mod clock;
pub mod config_text;
pub mod rng;
#[cfg(feature = "runtime")]
pub mod tasks;
