//! The harness for end-to-end and differential tests: processes, clusters, registries, stock
//! clients and polling. It reaches the product only through processes and sockets.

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
