//! Reaching another member: a byte stream to one of its peer URLs.
//!
//! Owns: dialing. Must not know: what is sent. A newcomer's trap: the URLs are the advertised
//! ones, which may lead through a proxy; the address a member listens on is nobody else's business.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tonic::transport::{Channel, Endpoint, Uri};

use super::names::Names;
use crate::config::Config;
use crate::crew::Spawner;
use crate::limits::{PEER_MESSAGE_BYTES_MAX, PEER_SEND_QUEUE_MAX};
use crate::logging::lines;
use crate::tls::ClientTls;

/// A connected byte stream, whatever is under it.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

type Connected = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>>;

/// How a peer URL becomes a byte stream.
pub(crate) type Dial = Arc<dyn Fn(String) -> Connected + Send + Sync>;

/// Dials TCP and unix sockets, and `https` with the member's certificates; from `local`, if the
/// system is not to choose the address that connections come from.
/// Each address of a name gets `limit` to accept.
pub(crate) fn dial(tls: Option<Arc<ClientTls>>, local: Option<IpAddr>, limit: Duration) -> Dial {
    let tcp = Tcp { names: Names::default(), local, limit };
    Arc::new(move |url| Box::pin(connect(url, tls.clone(), tcp.clone())))
}

/// A TLS handshake may take this many times as long as TCP's.
const TLS_FACTOR: u32 = 3;

#[derive(Clone)]
struct Tcp {
    names: Names,
    local: Option<IpAddr>,
    limit: Duration,
}

async fn connect(
    url: String,
    tls: Option<Arc<ClientTls>>,
    tcp: Tcp,
) -> io::Result<Box<dyn Stream>> {
    let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{url}: {why}"));
    if let Some(address) = url.strip_prefix("http://") {
        return Ok(Box::new(tcp.open(address).await?));
    }
    if let Some(path) = url.strip_prefix("unix://") {
        return Ok(Box::new(UnixStream::connect(path).await?));
    }
    let address = url.strip_prefix("https://");
    let (Some(address), Some(tls)) = (address, tls) else {
        return Err(invalid("a peer URL of this kind needs TLS settings"));
    };
    let host = host(address).ok_or_else(|| invalid("no port"))?;
    let greeting = tls.greet(host, tcp.open(address).await?);
    let greeted = tokio::time::timeout(tcp.limit * TLS_FACTOR, greeting).await;
    Ok(Box::new(greeted.map_err(|_elapsed| timed_out("TLS handshake with", address))??))
}

/// The host of `host:port`, without the brackets of an IPv6 address.
fn host(address: &str) -> Option<&str> {
    let (host, _) = address.rsplit_once(':')?;
    Some(host.trim_start_matches('[').trim_end_matches(']'))
}

fn timed_out(step: &str, address: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("{step} {address}: timed out"))
}

impl Tcp {
    /// Opens a connection. From an address of one's own only those of the same kind can be reached.
    async fn open(&self, address: &str) -> io::Result<TcpStream> {
        let from = self.local.map_or_else(|| "this machine".to_owned(), |local| local.to_string());
        let what = format!("{address} has no address that {from} could reach");
        let mut failure = io::Error::new(io::ErrorKind::AddrNotAvailable, what);
        let mut found = self.names.resolve(address).await?;
        found.retain(|remote| self.local.is_none_or(|local| remote.is_ipv4() == local.is_ipv4()));
        for remote in found {
            match tokio::time::timeout(self.limit, self.open_to(remote)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => failure = error,
                Err(_elapsed) => failure = timed_out("dial tcp", remote),
            }
        }
        Err(failure)
    }

    async fn open_to(&self, remote: SocketAddr) -> io::Result<TcpStream> {
        let socket = if remote.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if let Some(local) = self.local {
            socket.bind(SocketAddr::new(local, 0))?;
        }
        socket.set_nodelay(true)?;
        socket.connect(remote).await
    }
}

/// The address that connections to other members come from (`SetMemberLocalAddr`): the first one
/// that this member advertises to them, so that it fits a certificate for that address alone. As in
/// etcd, not one that only this machine knows, and none that is a name.
pub(crate) fn local_address(config: &Config) -> Option<IpAddr> {
    if !config.feature_gates.set_member_local_addr {
        return None;
    }
    let urls = &config.initial_advertise_peer_urls;
    let found = urls.iter().find_map(|url| {
        let (_, address) = url.split_once("://")?;
        let address: IpAddr = host(address)?.parse().ok()?;
        (!address.is_loopback() && !address.is_unspecified()).then_some(address)
    });
    lines::local_address(found, urls);
    found
}

/// The peer URLs of a member. They may change while connections to it are kept: the next one that
/// is made goes to the new ones.
pub(crate) type Addresses = Arc<RwLock<Vec<String>>>;

/// How long things may take between members.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    /// For a connection, with the look-up of its name. The other steps have shorter limits.
    pub(crate) connect: Duration,
    /// For a member that has stopped answering pings on a connection in use.
    pub(crate) silence: Duration,
}

impl Patience {
    pub(crate) fn of(config: &Config) -> Self {
        /// The C library's resolver gives each of three name servers 5 seconds, twice.
        const LOOKUP: Duration = Duration::from_secs(30);
        let timeout = config.election_timeout;
        Self { connect: LOOKUP + timeout * (1 + TLS_FACTOR), silence: 2 * timeout }
    }
}

/// A connection that is made when it is needed, and made again when it breaks. With several URLs,
/// each attempt goes to the next one.
pub(crate) fn channel(
    urls: Addresses,
    dial: Dial,
    patience: Patience,
    crew: Option<Spawner>,
) -> Channel {
    // The address in it is never dialed: the connector below knows where to go.
    let endpoint = Endpoint::from_static("http://peer")
        .connect_timeout(patience.connect)
        .http2_keep_alive_interval(patience.silence / 4)
        .keep_alive_timeout(patience.silence)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .buffer_size(PEER_SEND_QUEUE_MAX);
    let endpoint = match crew {
        Some(crew) => endpoint.executor(crew),
        None => endpoint,
    };
    endpoint.connect_with_connector_lazy(Dialer { urls, dial, next: Arc::default() })
}

/// Room for what may be under way; also what HTTP/2 tolerates in frames that are not read yet.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
const _: () = assert!(PEER_MESSAGE_BYTES_MAX > STREAM_WINDOW_BYTES as usize);

#[derive(Clone)]
struct Dialer {
    urls: Addresses,
    dial: Dial,
    next: Arc<AtomicUsize>,
}

impl tower::Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let url = {
            let urls = self.urls.read();
            urls.get(turn % urls.len().max(1)).cloned()
        };
        let Some(url) = url else {
            return Box::pin(async { Err(io::Error::other("the member has no peer URL")) });
        };
        let dialing = (self.dial)(url);
        Box::pin(async move { Ok(TokioIo::new(dialing.await?)) })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn connections_come_from_the_address_that_is_asked_for() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        for local in ["127.0.0.1", "127.0.0.9"] {
            let local: IpAddr = local.parse().unwrap();
            let _stream = dial(None, Some(local), LIMIT)(url.clone()).await.unwrap();
            assert_eq!(listener.accept().await.unwrap().1.ip(), local);
        }
        let other_kind = dial(None, Some("::1".parse().unwrap()), LIMIT)(url).await.err().unwrap();
        assert!(other_kind.to_string().contains("no address that ::1 could reach"), "{other_kind}");
    }

    #[test]
    fn the_first_advertised_address_that_others_know_is_this_members() {
        let config = |on: bool, urls: &[&str]| {
            let mut config = Config::default();
            config.feature_gates.set_member_local_addr = on;
            config.initial_advertise_peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
            local_address(&config).map(|address| address.to_string())
        };
        let urls = ["https://a:1", "https://127.0.0.1:1", "https://[::]:1", "https://[fd00::1]:1"];
        assert_eq!(config(true, &urls).as_deref(), Some("fd00::1"));
        assert_eq!(
            config(true, &["https://10.0.0.1:2", "https://10.0.0.2:2"]).unwrap(),
            "10.0.0.1"
        );
        assert_eq!(config(true, &urls[..3]), None);
        assert_eq!(config(false, &urls), None);
    }
}
