//! The scheduler's limits and timeouts.

use std::time::Duration;

/// The initial backoff of an unschedulable pod (`podInitialBackoffSeconds`).
pub(crate) const POD_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff (`podMaxBackoffSeconds`).
pub(crate) const POD_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// How long an unschedulable pod waits for a cluster event before it is retried anyway.
pub(crate) const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(5 * 60);
/// Bind requests in flight at a time.
pub(crate) const BINDS_IN_FLIGHT_MAX: usize = 64;
/// Status requests of pods that could not be placed, in flight at a time.
pub(crate) const STATUS_WRITES_IN_FLIGHT_MAX: usize = 16;
/// Preemptions in flight at a time.
pub(crate) const PREEMPTIONS_IN_FLIGHT_MAX: usize = 16;
/// Victims of one preemption that are deleted concurrently.
pub(crate) const VICTIMS_ENDED_TOGETHER: usize = 8;
/// In clusters up to this size, every node is evaluated.
pub(crate) const NODES_TO_FIND_MIN: usize = 100;
/// How many preemption candidates to find (`minCandidateNodesAbsolute`), or a tenth of the nodes if
/// that is more.
pub(crate) const PREEMPTION_CANDIDATES_MIN: usize = 100;
/// Selectors of spread constraints and affinity terms whose pod counts are kept up to date.
pub(crate) const QUERIES_MAX: usize = 256;
/// Topologies over which the counts of one selector are kept.
pub(crate) const QUERY_TOPOLOGIES_MAX: usize = 4;
/// Topologies kept: one for each combination of a topology key and eligible nodes.
pub(crate) const TOPOLOGIES_MAX: usize = 256;
/// How long a call to an extender may take unless `httpTimeout` says otherwise.
pub(crate) const EXTENDER_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of an extender's response, which may hold whole Node objects.
pub(crate) const EXTENDER_RESPONSE_MAX: usize = 64 << 20;
/// Characters of an extender's reason that are shown.
pub(crate) const EXTENDER_REASON_MAX: usize = 512;
/// Bytes of an event's note that the API accepts.
pub(crate) const NOTE_MAX: usize = 1_024;
/// How often the condition of an unscheduled pod is written before giving up.
pub(crate) const STATUS_WRITE_ATTEMPTS: usize = 3;
/// Device requests, and devices, that are allocated for one pod. It bounds the search's depth.
pub(crate) const POD_DEVICES_MAX: usize = 256;
/// Comparisons of devices in the search on one node, after which that node is refused.
pub(crate) const ALLOCATION_NODE_STEPS_MAX: u64 = 500_000;
/// Such comparisons plus the cost of CEL selectors, over all nodes of one scheduling attempt.
pub(crate) const ALLOCATION_COST_MAX: u64 = 20_000_000;
