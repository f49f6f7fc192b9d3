//! Backups of a whole cluster.

pub(crate) mod cluster;
