//! Limits and timeouts of the ingress controller.

use std::time::Duration;

/// Concurrent client connections. One client can use at most half of the remaining ones.
pub(crate) const CONNECTIONS_MAX: usize = 8_192;
/// The timeout for request headers, and the keep-alive timeout.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Header fields of a message over HTTP/1.1, and their size in a request over HTTP/2.
pub(crate) const HEADERS_MAX: usize = 1_000;
pub(crate) const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// How long a TLS handshake may take, and a PROXY protocol header.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a backend may take to start its response.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a connection to a pod may take.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle connections kept per pod, and for how long. Fewer than the concurrent requests would cause
/// connection churn; ingress-nginx keeps as many.
pub(crate) const IDLE_MAX: usize = 320;
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(60);
/// Idle connections kept per HTTP/2 pod, whose clients send many concurrent requests.
pub(crate) const HTTP2_IDLE_MAX: usize = 256;
/// Concurrent HTTP/2 backend requests, shared like connections. Each has its own connection.
pub(crate) const HTTP2_REQUESTS_MAX: usize = 16_384;
/// The HTTP/2 receive window, which bounds buffering while the client does not read.
pub(crate) const HTTP2_WINDOW_BYTES: u32 = 128 * 1024;
/// Addresses of endpoints that are remembered between requests.
pub(crate) const KNOWN_ADDRESSES_MAX: usize = 100_000;
/// Pods that are tried for one request.
pub(crate) const TRIES_MAX: usize = 3;
/// The bytes kept for retrying a request body: per request, and in total.
pub(crate) const REPLAY_BYTES_MAX: usize = 1 << 20;
pub(crate) const REPLAY_TOTAL_BYTES_MAX: usize = 64 << 20;
/// The bytes buffered per request body: in all, and in memory.
pub(crate) const BUFFER_BYTES_MAX: usize = 256 << 20;
pub(crate) const BUFFER_MEMORY_BYTES_MAX: usize = 1 << 20;
/// Memory and disk space of all such bodies, shared like connections.
pub(crate) const BUFFERS_MEMORY_BYTES_MAX: usize = 64 << 20;
pub(crate) const BUFFERS_DISK_BYTES_MAX: usize = 1 << 30;
/// The idle timeout while buffering a body, unless the send timeout is longer.
pub(crate) const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Requests of one HTTP/2 connection at a time.
pub(crate) const STREAMS_MAX: u32 = 256;
/// How long in-flight requests may continue at shutdown.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest `proxy-connect-timeout`, as in nginx.
pub(crate) const CONNECT_SECONDS_MAX: u64 = 75;
/// Source ranges in one annotation.
pub(crate) const RANGES_MAX: usize = 10_000;
/// Entries of `X-Forwarded-For` that are followed through trusted proxies.
pub(crate) const PROXIES_MAX: usize = 16;
/// The record of contested hosts. All annotations of an object together may have 256 KiB.
pub(crate) const CLAIMS_RECORD_BYTES_MAX: usize = 128 * 1024;
/// Regular expressions of one Ingress, and the memory of each when compiled.
pub(crate) const REGEXES_MAX: usize = 256;
pub(crate) const REGEX_BYTES_MAX: usize = 128 * 1024;
/// The length of a `rewrite-target`, and how often it may use a capture.
pub(crate) const REWRITE_BYTES_MAX: usize = 4_096;
pub(crate) const REWRITE_CAPTURES_MAX: usize = 16;
/// What one password check may cost.
pub(crate) const BCRYPT_COST_MAX: u32 = 14;
pub(crate) const SHA_CRYPT_ROUNDS_MAX: u32 = 1_000_000;
pub(crate) const PASSWORD_BYTES_MAX: usize = 256;
/// Password checks at a time, and how long a request waits for its turn.
pub(crate) const HASHES_MAX: usize = 2;
pub(crate) const HASH_WAIT_MAX: Duration = Duration::from_secs(10);
/// ExternalName Services that one request may pass.
pub(crate) const HOPS_MAX: usize = 4;
/// Name lookups at a time; each takes a thread.
pub(crate) const LOOKUPS_MAX: usize = 16;
/// The length of an event's message, in characters.
pub(crate) const MESSAGE_MAX: usize = 1_000;
/// A value with variables: its pieces, and its length before and after they are replaced.
pub(crate) const TEMPLATE_PARTS_MAX: usize = 16;
pub(crate) const TEMPLATE_BYTES_MAX: usize = 32 * 1024;
/// Headers that one annotation sets, and their size together.
pub(crate) const EDITS_MAX: usize = 64;
pub(crate) const EDITS_BYTES_MAX: usize = 64 * 1024;
/// How long the unused body of an authentication service's answer is awaited.
pub(crate) const AUTH_BODY_WAIT_MAX: Duration = Duration::from_millis(50);
/// The maximum size of a ClientHello.
pub(crate) const HELLO_BYTES_MAX: usize = 64 * 1024;
