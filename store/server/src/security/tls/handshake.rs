//! The server side of a TLS handshake, with a timeout and a concurrency limit.
//!
//! At the limit the oldest handshake is evicted: legitimate clients finish quickly, so the oldest
//! are most likely stalling on purpose.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks::Shutdown;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::go_errors::error_message;
use super::names::CertNames;
use super::{PeerIdentity, ServerTls, Side};
use crate::base::limits::HANDSHAKES_MAX;
use crate::telemetry::logging::lines;

/// Timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// One listener's pending handshakes. Clones share state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Handshakes(Arc<Mutex<Pending>>);

#[derive(Debug, Default)]
struct Pending {
    next: u64,
    by_age: BTreeMap<u64, Shutdown>,
}

/// Counts a handshake as pending until dropped.
struct HandshakeGuard {
    handshakes: Handshakes,
    id: u64,
    evicted: Shutdown,
}

impl Handshakes {
    fn begin(&self) -> HandshakeGuard {
        let mut pending = self.0.lock();
        let id = pending.next;
        pending.next += 1;
        let evicted = Shutdown::new();
        pending.by_age.insert(id, evicted.clone());
        if pending.by_age.len() > HANDSHAKES_MAX
            && let Some((_, oldest)) = pending.by_age.pop_first()
        {
            oldest.trigger();
        }
        HandshakeGuard { handshakes: self.clone(), id, evicted }
    }
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        self.handshakes.0.lock().by_age.remove(&self.id);
    }
}

/// Why a connection was rejected.
struct Failure {
    error: String,
    /// The client just disconnected, as TCP probes do; logged only at debug level.
    is_quiet: bool,
}

impl Failure {
    fn from_io(error: &io::Error) -> Self {
        let is_quiet = error.kind() == io::ErrorKind::UnexpectedEof;
        Self { error: error_message(error), is_quiet }
    }

    fn new(error: impl Into<String>) -> Self {
        Self { error: error.into(), is_quiet: false }
    }
}

/// Completes the handshake and returns the client's identity; `None` if it fails or is rejected.
pub(crate) async fn accept<S>(
    tls: &ServerTls,
    stream: S,
    remote: Option<SocketAddr>,
    handshakes: &Handshakes,
) -> Option<(TlsStream<S>, Option<PeerIdentity>)>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let rejected = |failure: &Failure, server_name: &str, names: Option<&CertNames>| {
        let addresses = names.map(|names| names.addresses.as_slice()).unwrap_or_default();
        let hosts = names.map(|names| names.hosts.as_slice()).unwrap_or_default();
        let client = lines::RejectedClient { remote, server_name, addresses, hosts };
        let side = if tls.side() == Side::Peer { "peer" } else { "client" };
        lines::rejected_connection(side, &client, &failure.error, failure.is_quiet);
    };
    let mut stream = match handshake(tls, stream, handshakes).await {
        Ok(stream) => stream,
        Err(failure) => {
            rejected(&failure, "", None);
            return None;
        }
    };
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let Some(names) = leaf.and_then(|leaf| CertNames::parse(leaf)) else {
        return Some((stream, None));
    };
    if let Some(remote) = remote
        && let Err(reason) = tls.check_address(&names, remote).await
    {
        let server_name = stream.get_ref().1.server_name().unwrap_or_default().to_owned();
        rejected(&Failure::new(reason), &server_name, Some(&names));
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.shutdown()).await;
        return None;
    }
    let common_name = names.common_name.filter(|name| !name.is_empty());
    let identity = common_name.map(|name| PeerIdentity { common_name: name.into() });
    Some((stream, identity))
}

/// Runs the handshake until it completes, times out or is evicted.
async fn handshake<S>(
    tls: &ServerTls,
    stream: S,
    handshakes: &Handshakes,
) -> Result<TlsStream<S>, Failure>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let guard = handshakes.begin();
    let accepting = TlsAcceptor::from(tls.config()).accept(stream).into_fallible();
    tokio::select! {
        () = guard.evicted.wait() => Err(Failure::new("too many handshakes are under way")),
        result = tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting) => match result {
            Err(_elapsed) => Err(Failure::new("i/o timeout")),
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err((error, mut stream))) => {
                // Flush the alert and close cleanly, so that the client sees no reset.
                let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.shutdown()).await;
                Err(Failure::from_io(&error))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_handshake_is_evicted() {
        let handshakes = Handshakes::default();
        let first = handshakes.begin();
        let rest: Vec<HandshakeGuard> = (1..HANDSHAKES_MAX).map(|_| handshakes.begin()).collect();
        assert!(!first.evicted.is_triggered());
        let one_more = handshakes.begin();
        assert!(first.evicted.is_triggered());
        drop((first, rest));
        assert_eq!(handshakes.0.lock().by_age.len(), 1);
        assert!(!one_more.evicted.is_triggered());
    }
}
