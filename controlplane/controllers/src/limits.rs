//! Limits and intervals that the controllers share.

use std::time::Duration;

/// Keys a controller works on at a time (kube-controller-manager's `--concurrent-*-syncs`).
pub(crate) const WORKERS: usize = 5;
/// Pods one ReplicaSet creates or deletes in one sync.
pub(crate) const BURST_REPLICAS: usize = 500;
/// Pods one DaemonSet creates, and deletes, in one sync.
pub(crate) const BURST_DAEMONS: usize = 250;
/// Batches node events, which arrive in bursts.
pub(crate) const NODES_BATCH_PERIOD: Duration = Duration::from_millis(50);
/// Ended pods that one sync writes to a Job's status, so that it stays small.
pub(crate) const UNCOUNTED_PODS_MAX: usize = 500;
/// Batches the events of a Job's pods.
pub(crate) const JOB_BATCH_PERIOD: Duration = Duration::from_millis(200);
/// The first batch of creations; each successful one doubles the next.
pub(crate) const SLOW_START: usize = 1;
/// Requests of one sync in flight at a time.
pub(crate) const REQUESTS_IN_FLIGHT: usize = 32;
/// The requeue delay while the cache lacks a key's writes.
pub(crate) const CACHE_POLL: Duration = Duration::from_secs(1);
/// The requeue delay after a `NamespaceTerminating` error.
pub(crate) const NAMESPACE_POLL: Duration = Duration::from_secs(10);
/// A sync that computes for less than this may be repeated at once.
pub(crate) const CHEAP_SYNC: Duration = Duration::from_micros(500);
/// After a more expensive sync, the key is held back for this multiple of its CPU time.
pub(crate) const COOLDOWN_FACTOR: u32 = 16;
pub(crate) const COOLDOWN_MAX: Duration = Duration::from_secs(1);
