//! Coordination between machines, through the store and the Kubernetes API.

pub(crate) mod access;
pub(crate) mod bootstrap_token;
pub(crate) mod cluster_info;
pub(crate) mod discovery;
pub(crate) mod handover;
pub(crate) mod key_sync;
pub(crate) mod kubeadm;
pub(crate) mod level;
pub(crate) mod peer_port;
pub(crate) mod report;
pub(crate) mod rollout;
pub(crate) mod rotation;
pub(crate) mod skew;
pub(crate) mod split;
pub(crate) mod survey;
pub(crate) mod voters;
