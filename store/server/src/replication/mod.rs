//! Replication: proposals, the read barrier, applying, peers and failover. No other module uses openraft.

pub(crate) mod apply_hooks;
pub(crate) mod barrier;
pub(crate) mod consensus;
pub(crate) mod demise;
pub(crate) mod force;
pub(crate) mod node;
pub(crate) mod outcomes;
pub(crate) mod peer;
pub(crate) mod port;
pub(crate) mod propose;
pub(crate) mod route;
mod runtime;
pub(crate) mod transfer;
pub(crate) mod types;
