//! What requests are served from: etcd, the watch cache, the registry and outbound connections.

pub(crate) mod cache;
pub(crate) mod metrics;
pub(crate) mod objects;
pub(crate) mod outbound;
pub(crate) mod registry;
pub mod storage;
