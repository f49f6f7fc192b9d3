//! The bounds of the service proxy and of cluster DNS.

use std::time::Duration;

/// Time for a client of a health check port to send a request's headers.
pub const HEADER_MAX: Duration = Duration::from_secs(30);
/// Connections, shared among hosts: to the proxy's health port, to its metrics port, and to all health
/// check ports of services together.
pub const HEALTH_CONNECTIONS_MAX: usize = 512;
/// Pairs of a client and a service port whose endpoint the kernel remembers for session affinity.
pub const AFFINITY_CLIENTS_MAX: usize = 1 << 20;
/// Distinct session affinity timeouts; each is a rule that connections with affinity may pass.
pub const AFFINITY_TIMEOUTS_MAX: usize = 64;
/// Questions about names that wait for other servers at one time.
pub const DNS_WAITING_MAX: usize = 1_000;
/// TCP connections of clients that ask for names.
pub const DNS_CONNECTIONS_MAX: usize = 256;
/// Answers of other DNS servers that are kept.
pub const DNS_CACHED_MAX: usize = 8_192;
/// Largest one that is kept.
pub const DNS_CACHED_BYTES: usize = 2_048;
/// Longest time for which one is kept (CoreDNS' in a cluster of kubeadm).
pub const DNS_CACHED_SECONDS: u32 = 30;
/// Entries in the service proxy's table for one namespace; `proxy/budget.rs` counts them.
pub const NAMESPACE_SERVICE_ENTRIES_MAX: usize = 400_000;
/// Pairs of a peer and a port that NetworkPolicies allow, summed over one namespace's pods on a node.
pub const NAMESPACE_POLICY_RULES_MAX: usize = 50_000;
/// Addresses of one Node on which the cluster's ports are reserved; each is an entry for each port.
pub const NODE_ADDRESSES_MAX: usize = 1_024;
