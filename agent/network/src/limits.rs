//! The bounds of the service proxy and of cluster DNS.

use std::time::Duration;

/// Time for a client of a health check port to send a request's headers.
pub const HEADER_MAX: Duration = Duration::from_secs(30);
/// Connections, shared among hosts: to the proxy's health port, to its metrics port, and to all health
/// check ports of services together.
pub(crate) const HEALTH_CONNECTIONS_MAX: usize = 512;
/// Pairs of a client and a service port whose endpoint the kernel remembers for session affinity.
pub(crate) const AFFINITY_CLIENTS_MAX: usize = 1 << 20;
/// Distinct session affinity timeouts; each is a rule that connections with affinity may pass.
pub(crate) const AFFINITY_TIMEOUTS_MAX: usize = 64;
/// Concurrent queries to upstream DNS servers.
pub(crate) const DNS_WAITING_MAX: usize = 1_000;
/// Concurrent TCP connections to the DNS server.
pub(crate) const DNS_CONNECTIONS_MAX: usize = 256;
/// Cached upstream responses.
pub(crate) const DNS_CACHED_MAX: usize = 8_192;
/// The largest cached response.
pub(crate) const DNS_CACHED_BYTES: usize = 2_048;
/// The longest time that a response is cached, as in kubeadm's Corefile.
pub(crate) const DNS_CACHED_SECONDS: u32 = 30;
/// Entries in the service proxy's table for one namespace; `proxy/budget.rs` counts them.
pub(crate) const NAMESPACE_SERVICE_ENTRIES_MAX: usize = 400_000;
/// Pairs of a peer and a port that NetworkPolicies allow, summed over one namespace's pods on a node.
pub(crate) const NAMESPACE_POLICY_RULES_MAX: usize = 50_000;
/// Addresses of one Node on which the cluster's ports are reserved; each is an entry for each port.
pub(crate) const NODE_ADDRESSES_MAX: usize = 1_024;
