//! Every bound of the ingress controller by name.

use std::time::Duration;

/// Connections of clients at a time; more wait to be accepted.
pub(crate) const CONNECTIONS_MAX: usize = 8_192;
/// How long a client may take to send the head of a request, and to be silent between two.
pub(crate) const HEADER_MAX: Duration = Duration::from_secs(60);
/// How long a TLS handshake may take.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// How long a pod may take to begin its answer.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(60);
/// How long a connection to a pod may take.
pub(crate) const CONNECT_MAX: Duration = Duration::from_secs(5);
/// Idle connections that are kept to each pod, and for how long.
pub(crate) const IDLE_MAX: usize = 32;
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(60);
/// Pods that are tried for one request when connections fail.
pub(crate) const TRIES_MAX: usize = 3;
/// Requests of one HTTP/2 connection at a time.
pub(crate) const STREAMS_MAX: u32 = 256;
/// How long requests may go on when the controller stops.
pub(crate) const DRAIN_MAX: Duration = Duration::from_secs(5);
