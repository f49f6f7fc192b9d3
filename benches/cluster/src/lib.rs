//! `kijabi bench`: the store's benchmarks from `kijabi-store-bench`, and those of a cluster.
//!
//! Servers are reached only over the network. On a small machine they share the cores with the
//! generator, so only ratios between servers in one run are meaningful.

mod apiserver;
pub mod cluster;
mod command;
mod sections;

pub use command::Line;
