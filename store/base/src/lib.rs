//! The store's limits and invariants, and the shared modules that its crates use.

pub mod invariant;
pub mod limits;

#[cfg(feature = "runtime")]
pub use kijabi_common::tasks;
pub use kijabi_common::{clock, config_text, rng};
#[cfg(feature = "runtime")]
pub use kijabi_net::{conversation as net, gather};
