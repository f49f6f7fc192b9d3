//! The proxies' size limits and timeouts.

use std::time::Duration;

/// Dial timeout for a member, including the handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an RPC waits for a connection when no member is reachable.
pub(crate) const MEMBER_WAIT_MAX: Duration = Duration::from_secs(3);
/// The initial and maximum reconnect backoff.
pub(crate) const RECONNECT_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_secs(1));
/// Maximum entries in the range cache, as in etcd.
pub(crate) const CACHE_ENTRIES_MAX: usize = 2_048;
/// Maximum total size of the range cache.
pub(crate) const CACHE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of one cached response.
pub(crate) const CACHE_ENTRY_BYTES_MAX: usize = 1 << 20;
/// Responses queued per client watch stream.
pub(crate) const WATCH_QUEUE_MAX: usize = 1_024;
/// Bytes queued per client watch stream.
pub(crate) const WATCH_QUEUE_BYTES_MAX: usize = 8 << 20;
/// Size at which a watch response is fragmented, if the watch allows it: etcd's maximum request
/// size plus the gRPC overhead.
pub(crate) const WATCH_FRAGMENT_BYTES: usize =
    kijabi_store_base::limits::REQUEST_BYTES_MAX + kijabi_store_base::limits::GRPC_OVERHEAD_BYTES;
/// Delay before resuming watches after their upstream stream broke.
pub(crate) const WATCH_RESUME_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of a client request; gRPC's default.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 << 20;
/// File descriptors that the gateway does not use for connections.
pub(crate) const RESERVED_DESCRIPTORS: usize = 32;
