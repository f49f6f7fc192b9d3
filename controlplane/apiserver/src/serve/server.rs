//! Accepts TLS connections and serves HTTP on them until shutdown. Each handshake runs in its
//! connection's task, so that a slow client cannot block others.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::FusedFuture as _;
use http::StatusCode;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kijabi_common::panics;
use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::Shutdown;
use kijabi_net::conversation::Heard;
use kijabi_net::gather::Gather;
use kijabi_net::shares::{self, Shares};
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use crate::base::body::{BoxError, ReadOn};
use crate::base::exchange::Response;
use crate::base::user::PeerIdentity;
use crate::security::audit::ClientAddress;
use crate::serve::filters::Filters;
use crate::serve::filters::delivery::{self, GuardedStreams};
use crate::serve::spans;
use crate::serve::tls::ServerTls;

/// Most connections at a time, if as many files may be open. One host gets at most half of them.
const CONNECTIONS_MAX: usize = 32_768;
/// How long a client may take for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take for a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(32);
/// Most bytes of headers of one HTTP/2 request; HTTP/1.1's bound is hyper's buffer.
const HEADER_BYTES_MAX: u32 = 1 << 20;
/// Most requests at a time in one HTTP/2 connection, upstream's.
const STREAMS_MAX: u32 = 250;
/// The keep-alive interval.
const PING_AFTER: Duration = Duration::from_secs(30);
/// How long open requests may go on after the server was asked to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait after the system refused a connection, for lack of file descriptors mostly.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Listens at `address`.
pub(crate) async fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    raise_open_files();
    kijabi_net::listen::tcp(address).await
}

/// A connection is an open file, and the soft limit of many systems is 1024.
fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Serves connections until `shutdown`, then lets open requests end.
pub(crate) async fn run(
    listener: TcpListener,
    tls: ServerTls,
    filters: Arc<Filters>,
    shutdown: Shutdown,
) {
    let files = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
    let slots = Shares::new(CONNECTIONS_MAX.min(files));
    let mut warned = None;
    let connections = Connections { tls, filters, shutdown: shutdown.clone() };
    let mut open = tokio::task::JoinSet::new();
    loop {
        while open.try_join_next().is_some() {}
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.wait() => break,
        };
        match accepted {
            Ok((stream, peer)) => {
                let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
                let host = shares::host(peer.ip());
                let Some(slot) = slots.take(host) else {
                    if warned.replace(host) != Some(host) {
                        tracing::warn!(%host, "a host has too many connections; closing its new ones");
                    }
                    continue;
                };
                let connections = connections.clone();
                open.spawn(async move {
                    let _slot = slot;
                    let _ =
                        panics::catch_async("connection", connections.serve(stream, peer)).await;
                });
            }
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    let drained = async { while open.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!(open = open.len(), "stopping with requests still open");
    }
    open.shutdown().await;
}

/// What every connection shares.
#[derive(Clone)]
struct Connections {
    tls: ServerTls,
    filters: Arc<Filters>,
    shutdown: Shutdown,
}

impl Connections {
    async fn serve(self, stream: TcpStream, from: SocketAddr) {
        // Answers are written whole; waiting to fill a packet would only delay the last part.
        let _ = stream.set_nodelay(true);
        // A watcher whose machine vanished is noticed, though nothing is ever sent to it.
        let _ = set_socket_keepalive(&stream, true);
        let _ = set_tcp_keepidle(&stream, PING_AFTER);
        let acceptor = TlsAcceptor::from(self.tls.config.clone());
        let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                tracing::debug!(%from, %error, "TLS handshake failed");
                return;
            }
            Err(_) => {
                tracing::debug!(%from, "TLS handshake took too long");
                return;
            }
        };
        let identity = Arc::new(self.tls.identify(stream.get_ref().1.peer_certificates()));
        // Coalesce writes: the frames of many streams become ready together and can share a TLS
        // record.
        let stream = match stream.get_ref().1.alpn_protocol() {
            Some(b"h2") => Either::Left(Gather::always(stream)),
            _ => Either::Right(stream),
        };
        let filters = self.filters.clone();
        // A connection without a client certificate is closed after a 401, because multiplexed
        // requests are the cheapest way to overload a server.
        let refused = Arc::new(Notify::new());
        let (may_close, close) = (*identity == PeerIdentity::None, refused.clone());
        let answer = move |mut request: http::Request<Incoming>| {
            request.extensions_mut().insert(ClientAddress(from));
            let (filters, identity, close) = (filters.clone(), identity.clone(), close.clone());
            async move {
                let response = filters.serve(&identity, request.map(ReadOn::wrap)).await;
                if may_close && response.status() == StatusCode::UNAUTHORIZED {
                    close.notify_one();
                }
                response
            }
        };
        let closing = async {
            tokio::select! {
                () = refused.notified() => {}
                () = self.shutdown.wait() => {}
            }
        };
        let serving = pin!(serve_http(stream, answer, closing));
        if let Some(Err(error)) = delivery::guarded(serving).await {
            tracing::debug!(%from, %error, "connection ended");
        }
    }
}

/// Answers a connection's requests until it ends; from `closing` on it takes no new ones.
async fn serve_http<S, F, A>(
    stream: S,
    answer: F,
    closing: impl Future<Output = ()>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Fn(http::Request<Incoming>) -> A,
    A: Future<Output = Response> + Send + 'static,
{
    let heard = Heard::new();
    let service = service_fn(|request| {
        heard.mark();
        let span = spans::of(&request);
        // Boxed, so that its memory is freed while a watch's response continues.
        let answered = Box::pin(answer(request));
        async move { Ok::<_, Infallible>(spans::within(span, answered).await) }
    });
    let builder = protocol();
    let mut connection =
        pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let mut silence = pin!(heard.silent_for(HEADER_TIMEOUT));
    let mut closing = pin!(closing.fuse());
    loop {
        tokio::select! {
            ended = connection.as_mut() => return ended,
            () = silence.as_mut() => return Err("no request came".into()),
            () = closing.as_mut(), if !closing.is_terminated() => {
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}

fn protocol() -> Builder<GuardedStreams> {
    let mut builder = Builder::new(GuardedStreams);
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        // A client that stops cancels all its requests at once; that is no attack.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(PING_AFTER)
        .keep_alive_timeout(PING_AFTER);
    builder
}

/// Runs [`run`] until `shutdown`. A panic closes the listener, which is then bound again.
pub(crate) fn spawn(
    (listener, address): (TcpListener, SocketAddr),
    tls: ServerTls,
    filters: Arc<Filters>,
    owner: Owner,
    shutdown: &Shutdown,
) -> tokio::task::JoinHandle<()> {
    let mut first = Some(listener);
    owner.spawn("listener", shutdown, move |stop| {
        let (listener, tls, filters) = (first.take(), tls.clone(), filters.clone());
        async move {
            let bound = match listener {
                Some(listener) => Ok(listener),
                None => bind(address).await,
            };
            match bound {
                Ok(listener) => run(listener, tls, filters, stop).await,
                Err(error) => tracing::error!(%address, %error, "cannot listen again"),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::base::body::full;

    /// What a client gets that says only this and waits.
    async fn answer_to(said: &'static [u8]) -> Vec<u8> {
        let (mut client, server) = tokio::io::duplex(4_096);
        let answer = |_request| async { http::Response::new(full("answer")) };
        let serving = serve_http(server, answer, std::future::pending());
        let client = async {
            client.write_all(said).await.unwrap();
            let mut got = Vec::new();
            client.read_to_end(&mut got).await.unwrap();
            got
        };
        tokio::join!(serving, client).1
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_request_ends() {
        for said in [&b""[..], b"G", b"PRI * HTTP/2.0\r\n", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
            let got = answer_to(said).await;
            assert!(!got.windows(6).any(|part| part == b"answer"), "{said:?}");
        }
        let got = answer_to(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
        assert!(got.ends_with(b"answer"), "{}", String::from_utf8_lossy(&got));
    }
}
