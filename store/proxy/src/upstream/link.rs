//! The HTTP/2 connection to one member, which reconnects with backoff.
//!
//! A starting member listens before it serves, so a connection counts as ready only after the
//! member has sent its first byte.

use std::io;
use std::time::Duration;

use ::http::header::{self, HeaderValue};
use ::http::uri::PathAndQuery;
use ::http::{Request, Response, Uri};
use anyhow::Context as _;
use hyper::client::conn::http2::SendRequest;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use kijabi_common::backoff::Backoff;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_server::front::Connector;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;

use super::DialKeepAlive;
use super::first_byte::FirstByteNotifier;
use crate::limits::{CONNECT_TIMEOUT, RECONNECT_BACKOFF};

/// HTTP/2 flow-control windows: one large response per stream, and several per connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The connection to one member.
pub(super) struct Link {
    pub(super) url: String,
    /// Closes the connection and stops reconnecting.
    pub(super) stop: Shutdown,
    state: Mutex<State>,
}

enum State {
    /// No attempt has completed since the start or the last disconnect.
    Connecting,
    Connected(SendRequest<Body>),
    /// The last attempt failed.
    Failed(String),
}

/// Spawns hyper's background tasks.
#[derive(Clone)]
struct Executor;

impl<F> hyper::rt::Executor<F> for Executor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, future: F) {
        drop(tasks::spawn("member stream", future));
    }
}

// === impl Link ===

impl Link {
    pub(super) fn new(url: String, stop: Shutdown) -> Self {
        Self { url, stop, state: Mutex::new(State::Connecting) }
    }

    /// The request sender, if the member is connected.
    pub(super) fn sender(&self) -> Option<SendRequest<Body>> {
        match &*self.state.lock() {
            State::Connected(sender) if !sender.is_closed() => Some(sender.clone()),
            _ => None,
        }
    }

    /// Why the last attempt failed, if it did.
    pub(super) fn failure(&self) -> Option<String> {
        match &*self.state.lock() {
            State::Failed(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// The request URI for `path`. A Unix socket has no host name, so it uses `localhost`.
    pub(super) fn uri(&self, path: &str) -> anyhow::Result<Uri> {
        let (scheme, authority) = self.url.split_once("://").unwrap_or(("http", &self.url));
        let (scheme, authority) =
            if scheme == "unix" { ("http", "localhost") } else { (scheme, authority) };
        let path: PathAndQuery = path.parse()?;
        Ok(Uri::builder().scheme(scheme).authority(authority).path_and_query(path).build()?)
    }

    /// Keeps the member connected until the task is stopped.
    pub(super) async fn reconnect_loop(
        &self,
        connector: &Connector,
        keepalive: DialKeepAlive,
        changed: &watch::Sender<()>,
    ) {
        let set_state = |state| {
            *self.state.lock() = state;
            changed.send_replace(());
        };
        let (shortest, longest) = RECONNECT_BACKOFF;
        let mut retries = Backoff { min: shortest, max: longest }.retries();
        loop {
            let started = clock::now();
            match self.connect(connector, keepalive, &set_state).await {
                // Reset the backoff after a stable connection.
                Ok(()) if started.elapsed() > longest => retries.reset(),
                Ok(()) => {}
                Err(error) => {
                    let reason = dial_error_text(&self.url, &error);
                    // Log only the first of consecutive failures.
                    if self.failure().is_none() {
                        let endpoint = &self.url;
                        tracing::warn!(endpoint, error = reason, "cannot connect to a member");
                    }
                    set_state(State::Failed(reason));
                }
            }
            tokio::time::sleep(retries.failed()).await;
        }
    }

    /// Connects, and drives the connection until it closes.
    async fn connect(
        &self,
        connector: &Connector,
        keepalive: DialKeepAlive,
        set_state: &impl Fn(State),
    ) -> io::Result<()> {
        let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
        let dial = tokio::time::timeout(CONNECT_TIMEOUT, connector.connect(&self.url));
        let stream = dial.await.map_err(timed_out)??;
        let (stream, first_byte) = FirstByteNotifier::new(stream);
        let handshake = builder(keepalive).handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(io::Error::other)?;
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            ended = connection.as_mut() => {
                ended.map_err(io::Error::other)?;
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            first_byte = tokio::time::timeout(CONNECT_TIMEOUT, first_byte) => {
                let _ = first_byte.map_err(timed_out)?;
            }
        }
        tracing::debug!(endpoint = self.url, "connected to a member");
        set_state(State::Connected(sender));
        let ended = connection.await;
        set_state(State::Connecting);
        tracing::info!(endpoint = self.url, error = ?ended.err(), "the connection to a member ended");
        Ok(())
    }

    /// Sends an HTTP GET. Uses HTTP/1.1 without TLS, where members serve only gRPC over HTTP/2.
    pub(super) async fn fetch(
        &self,
        connector: &Connector,
        path: &str,
    ) -> anyhow::Result<Response<Body>> {
        let uri = self.uri(path)?;
        if uri.scheme_str() == Some("https") {
            let mut sender = self.sender().context("the member is not connected")?;
            let request = Request::get(uri).body(Body::empty())?;
            return Ok(sender.send_request(request).await?.map(Body::new));
        }
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, connector.connect(&self.url)).await??;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        drop(tasks::spawn_until("page of a member", self.stop.clone(), async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a page of a member was cut off");
            }
        }));
        let host = uri.authority().map(|host| host.to_string()).unwrap_or_default();
        let mut request = Request::get(path).body(Body::empty())?;
        request.headers_mut().insert(header::HOST, HeaderValue::from_str(&host)?);
        Ok(sender.send_request(request).await?.map(Body::new))
    }
}

fn builder(keepalive: DialKeepAlive) -> http2::Builder<Executor> {
    let mut builder = http2::Builder::new(Executor);
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval((!keepalive.interval.is_zero()).then_some(keepalive.interval))
        .keep_alive_timeout(keepalive.timeout.max(Duration::from_millis(1)))
        .keep_alive_while_idle(keepalive.while_idle);
    builder
}

/// Formats a dial error as Go's dialer does.
pub(crate) fn dial_error_text(url: &str, error: &io::Error) -> String {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let network = if url.starts_with("unix") { "unix" } else { "tcp" };
    let reason = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => error.to_string(),
    };
    format!("dial {network} {address}: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_uri_has_the_members_authority() {
        for (url, expected) in [
            ("http://127.0.0.1:2379", "http://127.0.0.1:2379/a/b"),
            ("https://m1.example:1", "https://m1.example:1/a/b"),
            ("unix:///run/store", "http://localhost/a/b"),
        ] {
            let link = Link::new(url.to_owned(), Shutdown::new());
            assert_eq!(link.uri("/a/b").unwrap().to_string(), expected);
        }
    }
}
