//! The store's load generator, and the suite that runs programs in turns and reports on them.
//!
//! Servers are reached only over the network. On a small machine they share the cores with the
//! generator, so only ratios between servers in one run are meaningful.
//!
//! `kijabi-benches` adds the cluster's loads and re-exports the stable interface. Criterion benches of
//! the store's parts are in `benches/`.

#[doc(hidden)]
pub mod chart;
#[doc(hidden)]
pub mod child;
#[doc(hidden)]
pub mod command;
pub mod compare;
#[doc(hidden)]
pub mod interrupt;
pub mod load;
mod servers;
#[doc(hidden)]
pub mod stats;
#[doc(hidden)]
pub mod suite;
mod table;

#[doc(hidden)]
pub use command::Line;
