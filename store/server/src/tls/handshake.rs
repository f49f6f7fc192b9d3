//! The server's side of a handshake.
//!
//! Owns: its bounds: time, and how many are under way. Must not know: requests. A newcomer's trap:
//! when too many are under way, the oldest gives way: honest clients are done in a moment, so the
//! ones that wait longest are those that never mean to finish.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::tasks::Shutdown;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::names::Names;
use super::refusal::words;
use super::{PeerIdentity, ServerTls, Side};
use crate::limits::HANDSHAKES_MAX;
use crate::logging::lines;

/// Time for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The handshakes of one listener that are under way. Cloning shares.
#[derive(Clone, Debug, Default)]
pub(crate) struct Handshakes(Arc<Mutex<UnderWay>>);

#[derive(Debug, Default)]
struct UnderWay {
    next: u64,
    by_age: BTreeMap<u64, Shutdown>,
}

/// One handshake; dropping it ends its count.
struct Ticket {
    all: Handshakes,
    id: u64,
    given_up: Shutdown,
}

impl Handshakes {
    fn begin(&self) -> Ticket {
        let mut under_way = self.0.lock();
        let id = under_way.next;
        under_way.next += 1;
        let given_up = Shutdown::new();
        under_way.by_age.insert(id, given_up.clone());
        if under_way.by_age.len() > HANDSHAKES_MAX
            && let Some((_, oldest)) = under_way.by_age.pop_first()
        {
            oldest.trigger();
        }
        Ticket { all: self.clone(), id, given_up }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.all.0.lock().by_age.remove(&self.id);
    }
}

/// Why nobody came in.
struct Failure {
    error: String,
    /// The client has just gone, as many do that only look whether somebody listens.
    is_quiet: bool,
}

impl Failure {
    fn of(error: &io::Error) -> Self {
        let is_quiet = error.kind() == io::ErrorKind::UnexpectedEof;
        Self { error: words(error), is_quiet }
    }

    fn saying(error: impl Into<String>) -> Self {
        Self { error: error.into(), is_quiet: false }
    }
}

/// Shakes hands; `None` if the client must not or does not come in. Whom it is then.
pub(crate) async fn accept<S>(
    tls: &ServerTls,
    stream: S,
    remote: Option<SocketAddr>,
    all: &Handshakes,
) -> Option<(TlsStream<S>, Option<PeerIdentity>)>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let rejected = |failure: &Failure, server_name: &str, names: Option<&Names>| {
        let addresses = names.map(|names| names.addresses.as_slice()).unwrap_or_default();
        let hosts = names.map(|names| names.hosts.as_slice()).unwrap_or_default();
        let who = lines::Rejected { remote, server_name, addresses, hosts };
        let side = if tls.side() == Side::Peer { "peer" } else { "client" };
        lines::rejected_connection(side, &who, &failure.error, failure.is_quiet);
    };
    let mut stream = match shake(tls, stream, all).await {
        Ok(stream) => stream,
        Err(failure) => {
            rejected(&failure, "", None);
            return None;
        }
    };
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let Some(names) = leaf.and_then(|leaf| Names::of(leaf)) else { return Some((stream, None)) };
    if let Some(remote) = remote
        && let Err(why) = tls.check_address(&names, remote).await
    {
        let server_name = stream.get_ref().1.server_name().unwrap_or_default().to_owned();
        rejected(&Failure::saying(why), &server_name, Some(&names));
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.shutdown()).await;
        return None;
    }
    let common_name = names.common_name.filter(|name| !name.is_empty());
    let identity = common_name.map(|name| PeerIdentity { common_name: name.into() });
    Some((stream, identity))
}

/// The handshake itself, within its bounds.
async fn shake<S>(tls: &ServerTls, stream: S, all: &Handshakes) -> Result<TlsStream<S>, Failure>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let ticket = all.begin();
    let shaking = TlsAcceptor::from(tls.config()).accept(stream).into_fallible();
    tokio::select! {
        () = ticket.given_up.wait() => Err(Failure::saying("too many handshakes are under way")),
        shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, shaking) => match shaken {
            Err(_elapsed) => Err(Failure::saying("i/o timeout")),
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err((error, mut stream))) => {
                // What the alert says is sent; then the client sees an end, not a reset.
                let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.shutdown()).await;
                Err(Failure::of(&error))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_handshake_gives_way() {
        let all = Handshakes::default();
        let first = all.begin();
        let rest: Vec<Ticket> = (1..HANDSHAKES_MAX).map(|_| all.begin()).collect();
        assert!(!first.given_up.is_triggered());
        let one_more = all.begin();
        assert!(first.given_up.is_triggered());
        drop((first, rest));
        assert_eq!(all.0.lock().by_age.len(), 1);
        assert!(!one_more.given_up.is_triggered());
    }
}
