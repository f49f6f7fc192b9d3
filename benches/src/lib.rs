//! The load generator behind `kijabi bench`; criterion benches of the pure parts are in `benches/`.
//!
//! Servers are reached only over the network. On a small machine they share the cores with the
//! generator, so only ratios between servers in one run are meaningful.

mod chart;
pub mod cluster;
mod command;
pub mod compare;
mod compat;
mod interrupt;
pub mod load;
mod servers;
mod stats;
mod suite;

pub use command::Line;
