//! The connection to one member.
//!
//! Owns: making it, and making it again when it ends. Must not know: who uses it. A newcomer's trap:
//! a member that starts has its port open before it serves, so a connection only counts once the
//! member has said something on it.

use std::io;
use std::time::Duration;

use ::http::header::{self, HeaderValue};
use ::http::uri::PathAndQuery;
use ::http::{Request, Response, Uri};
use anyhow::Context as _;
use hyper::client::conn::http2::SendRequest;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use kijabi_base::backoff::Backoff;
use kijabi_base::clock;
use kijabi_base::tasks::{self, Shutdown};
use kijabi_server::front::Connector;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;

use super::Pings;
use super::heard::Heard;
use crate::limits::{CONNECT_TIMEOUT, RECONNECT_PAUSE};

/// HTTP/2 flow control: room for a large answer on a stream, and for several on the connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// One member.
pub(super) struct Link {
    pub(super) url: String,
    /// Ends the connection for good.
    pub(super) stop: Shutdown,
    state: Mutex<State>,
}

enum State {
    /// Nothing is known yet.
    Connecting,
    Connected(SendRequest<Body>),
    /// The last attempt failed.
    Failed(String),
}

/// Runs what hyper wants to run beside a connection.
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

    /// What sends calls, if the member is connected.
    pub(super) fn sender(&self) -> Option<SendRequest<Body>> {
        match &*self.state.lock() {
            State::Connected(sender) if !sender.is_closed() => Some(sender.clone()),
            _ => None,
        }
    }

    /// Why the last attempt failed, if it did.
    pub(super) fn failure(&self) -> Option<String> {
        match &*self.state.lock() {
            State::Failed(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Where a call goes. A socket in a folder has no name, so it gets one.
    pub(super) fn uri(&self, path: &str) -> anyhow::Result<Uri> {
        let (scheme, authority) = self.url.split_once("://").unwrap_or(("http", &self.url));
        let (scheme, authority) =
            if scheme == "unix" { ("http", "localhost") } else { (scheme, authority) };
        let path: PathAndQuery = path.parse()?;
        Ok(Uri::builder().scheme(scheme).authority(authority).path_and_query(path).build()?)
    }

    /// Keeps the connection until it is stopped.
    pub(super) async fn keep(
        &self,
        connector: &Connector,
        pings: Pings,
        changed: &watch::Sender<()>,
    ) {
        let set = |state| {
            *self.state.lock() = state;
            changed.send_replace(());
        };
        let (shortest, longest) = RECONNECT_PAUSE;
        let mut retries = Backoff { min: shortest, max: longest }.retries();
        loop {
            let began = clock::now();
            match self.connect(connector, pings, &set).await {
                // One that stood for a while is made again at once.
                Ok(()) if began.elapsed() > longest => retries.reset(),
                Ok(()) => {}
                Err(error) => {
                    let why = dialing(&self.url, &error);
                    // Said once, not with each attempt.
                    if self.failure().is_none() {
                        let endpoint = &self.url;
                        tracing::warn!(endpoint, error = why, "cannot connect to a member");
                    }
                    set(State::Failed(why));
                }
            }
            tokio::time::sleep(retries.failed()).await;
        }
    }

    /// Connects, and waits for the end of the connection.
    async fn connect(
        &self,
        connector: &Connector,
        pings: Pings,
        set: &impl Fn(State),
    ) -> io::Result<()> {
        let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
        let dialing = tokio::time::timeout(CONNECT_TIMEOUT, connector.connect(&self.url));
        let stream = dialing.await.map_err(timed_out)??;
        let (stream, heard) = Heard::new(stream);
        let handshake = builder(pings).handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(io::Error::other)?;
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            ended = connection.as_mut() => {
                ended.map_err(io::Error::other)?;
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            heard = tokio::time::timeout(CONNECT_TIMEOUT, heard) => {
                let _ = heard.map_err(timed_out)?;
            }
        }
        tracing::debug!(endpoint = self.url, "connected to a member");
        set(State::Connected(sender));
        let ended = connection.await;
        set(State::Connecting);
        tracing::info!(endpoint = self.url, error = ?ended.err(), "the connection to a member ended");
        Ok(())
    }

    /// Asks for a page. Without TLS, members speak gRPC alone over HTTP/2.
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

fn builder(pings: Pings) -> http2::Builder<Executor> {
    let mut builder = http2::Builder::new(Executor);
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval((!pings.interval.is_zero()).then_some(pings.interval))
        .keep_alive_timeout(pings.timeout.max(Duration::from_millis(1)))
        .keep_alive_while_idle(pings.while_idle);
    builder
}

/// The words of Go's dialer.
pub(crate) fn dialing(url: &str, error: &io::Error) -> String {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let network = if url.starts_with("unix") { "unix" } else { "tcp" };
    let why = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => error.to_string(),
    };
    format!("dial {network} {address}: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_names_the_member_it_goes_to() {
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
