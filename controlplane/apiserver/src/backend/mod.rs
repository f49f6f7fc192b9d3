//! What requests are served from: etcd, the watch cache, the registry and outbound connections.

pub mod cache;
pub mod metrics;
pub mod objects;
pub(crate) mod outbound;
pub mod registry;
pub mod storage;
