//! End-to-end, conformance and differential tests against real clients.
//!
//! Owns: what tests share: starting programs, clusters and registries, stock clients, polling.
//! Must not know: how anything is implemented; everything goes through processes and sockets.

pub mod cluster;
pub mod curl;
pub mod disk;
pub mod etcd;
pub mod faults;
pub mod kubectl;
pub mod lab;
pub mod load;
pub mod poll;
pub mod process;
pub mod registry;
pub mod s3;

pub use kijabi_faults::linear;
