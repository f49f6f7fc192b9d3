//! A pool of HTTP/1.1 and HTTP/2 connections to one server.
//!
//! An HTTP/2 connection stays in the pool while requests share it. An HTTP/1.1 connection is taken
//! out for each request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::uri::{PathAndQuery, Uri};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::OutboundError;
use super::trust::{self, Trust};
use crate::base::body::RequestBody;
use crate::base::limits::OUTBOUND_IDLE_MAX;

/// How long an idle connection is kept.
const IDLE_TIME: Duration = Duration::from_secs(90);
/// The HTTP/2 keep-alive interval while a request is pending.
const PING_AFTER: Duration = Duration::from_secs(10);

/// A server's address, or `None` to resolve its host name.
pub(super) type Route = Option<SocketAddr>;

/// One open connection.
#[derive(Debug)]
pub(super) enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl Sender {
    /// Sends a request with an absolute URI and waits for the response headers.
    pub(super) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let sent = match self {
            Self::Http1(sender) => {
                if let Err(error) = sender.ready().await {
                    return Err(SendError { error, request: Some(Box::new(request)) });
                }
                sender.try_send_request(with_path_only(request)).await
            }
            Self::Http2(sender) => sender.try_send_request(request).await,
        };
        sent.map_err(|mut failed| {
            let request = failed.take_message().map(Box::new);
            SendError { error: failed.into_error(), request }
        })
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }
}

#[derive(Debug)]
pub(super) struct SendError {
    pub(super) error: hyper::Error,
    /// The request, if nothing of it has been sent.
    pub(super) request: Option<Box<Request<RequestBody>>>,
}

/// Rewrites the URI to the origin form that HTTP/1.1 expects.
fn with_path_only(mut request: Request<RequestBody>) -> Request<RequestBody> {
    let target = request.uri().path_and_query().cloned();
    *request.uri_mut() = Uri::from(target.unwrap_or_else(|| PathAndQuery::from_static("/")));
    request
}

#[derive(Debug)]
struct Idle {
    address: Route,
    sender: Sender,
    since: Instant,
}

/// The connections that are open to a server.
#[derive(Debug, Default)]
pub(super) struct Connections(Mutex<Vec<Idle>>);

impl Connections {
    /// A pooled connection to `address`, if there is one.
    pub(super) fn take(&self, address: Route) -> Option<Sender> {
        let now = clock::now();
        let mut all = self.0.lock();
        all.retain(|one| !one.sender.is_closed() && now.duration_since(one.since) < IDLE_TIME);
        let at = all.iter().position(|one| one.address == address)?;
        let one = all.get_mut(at)?;
        if let Sender::Http2(sender) = &one.sender {
            one.since = now;
            return Some(Sender::Http2(sender.clone()));
        }
        Some(all.swap_remove(at).sender)
    }

    /// Returns a connection to the pool after its response was fully read.
    pub(super) fn keep(&self, address: Route, sender: Sender) {
        let mut all = self.0.lock();
        let is_there = matches!(sender, Sender::Http2(_))
            && all.iter().any(|one| one.address == address && !one.sender.is_closed());
        if all.len() < OUTBOUND_IDLE_MAX && !is_there && !sender.is_closed() {
            all.push(Idle { address, sender, since: clock::now() });
        }
    }

    /// Pools an HTTP/2 connection while it is still in use.
    pub(super) fn share(&self, address: Route, sender: &Sender) {
        if let Sender::Http2(sender) = sender {
            self.keep(address, Sender::Http2(sender.clone()));
        }
    }

    /// Closes the idle connections.
    pub(super) fn forget(&self) {
        self.0.lock().clear();
    }
}

pub(super) async fn dial(address: SocketAddr) -> Result<TcpStream, OutboundError> {
    let stream = TcpStream::connect(address).await.map_err(|error| OutboundError::Dial {
        address: address.to_string(),
        cause: describe_connect_error(&error),
    })?;
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Connects to a server outside the cluster.
pub(super) async fn dial_out(
    authority: &str,
    timeout: Duration,
) -> Result<TcpStream, OutboundError> {
    let target = format!("https://{authority}/")
        .parse()
        .map_err(|_| OutboundError::Host(authority.into()))?;
    kijabi_dial::Dialer(timeout).connect(target).await.map_err(|error| {
        let cause = match error.source().and_then(|cause| cause.downcast_ref::<std::io::Error>()) {
            Some(cause) if cause.raw_os_error().is_some() => describe_connect_error(cause),
            Some(cause) => cause.to_string(),
            None => return OutboundError::Dialer(error),
        };
        OutboundError::Dial { address: authority.into(), cause }
    })
}

/// Performs the TLS and HTTP handshakes. A protocol upgrade needs HTTP/1.1.
pub(super) async fn open(
    stream: TcpStream,
    connector: &TlsConnector,
    name: ServerName<'static>,
    is_upgrade: bool,
) -> Result<Sender, OutboundError> {
    let connecting = if is_upgrade {
        connector.with_alpn(vec![b"http/1.1".to_vec()]).connect(name, stream)
    } else {
        connector.connect(name, stream)
    };
    let stream = connecting.await.map_err(OutboundError::Handshake)?;
    let is_h2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    let stream = TokioIo::new(stream);
    if is_h2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).keep_alive_interval(PING_AFTER);
        // A slow reader must stall only its own stream.
        builder.initial_connection_window_size(1_u32 << 30);
        let (sender, connection) = builder.handshake(stream).await?;
        tasks::detach("outbound-connection", ended(connection));
        return Ok(Sender::Http2(sender));
    }
    let (sender, connection) = http1::handshake(stream).await?;
    tasks::detach("outbound-connection", ended(connection.with_upgrades()));
    Ok(Sender::Http1(sender))
}

/// Opens a connection for one request, without verifying the server's certificate.
pub(crate) async fn once(
    address: SocketAddr,
    is_tls: bool,
) -> Result<http1::SendRequest<RequestBody>, OutboundError> {
    let stream = dial(address).await?;
    if !is_tls {
        return single(stream).await;
    }
    let connector =
        trust::connector(&Trust { skip_verify: true, ..Trust::default() }).map_err(Arc::new)?;
    let connector = connector.with_alpn(vec![b"http/1.1".to_vec()]);
    let name = ServerName::IpAddress(address.ip().into());
    single(connector.connect(name, stream).await.map_err(OutboundError::Handshake)?).await
}

pub(super) async fn single<S>(stream: S) -> Result<http1::SendRequest<RequestBody>, OutboundError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let connected = http1::handshake(TokioIo::new(stream)).await;
    let (sender, connection) = connected?;
    tasks::detach("outbound-connection", ended(connection.with_upgrades()));
    Ok(sender)
}

/// Runs a connection; it ends when nobody holds its sender.
async fn ended(connection: impl Future<Output = hyper::Result<()>>) {
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection to another server ended");
    }
}

/// A connect error in Go's wording.
fn describe_connect_error(error: &std::io::Error) -> String {
    use std::io::ErrorKind;
    match error.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        ErrorKind::HostUnreachable => "connect: no route to host".into(),
        ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        ErrorKind::TimedOut => "connect: connection timed out".into(),
        _ => format!("connect: {error}"),
    }
}

/// An HTTP error in Go's wording.
pub(super) fn text(error: &hyper::Error) -> String {
    if error.is_incomplete_message() {
        return "EOF".into();
    }
    let cause = std::error::Error::source(error);
    cause.map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}
