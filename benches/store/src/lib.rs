//! The store's load generator, and the suite that runs programs in turns and reports on them.
//!
//! Servers are reached only over the network. On a small machine they share the cores with the
//! generator, so only ratios between servers in one run are meaningful.
//!
//! `kijabi-benches` adds the cluster's loads. Criterion benches of the store's parts
//! are in `benches/`.

pub mod chart;
pub mod child;
pub mod command;
pub mod compare;
pub mod interrupt;
pub mod load;
mod servers;
pub mod stats;
pub mod suite;
mod table;

pub use command::Line;
