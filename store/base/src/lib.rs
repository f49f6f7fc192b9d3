//! The store's limits and invariants.

pub mod invariant;
pub mod limits;
