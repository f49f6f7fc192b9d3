//! Connections to HTTP/2 backends. As in nginx, each carries one request at a time.
//!
//! Multiplexing would make unrelated clients share flow control windows and the backend's stream
//! limit, so a few stalled ones would block all others.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::Context;

use bytes::Bytes;
use http::uri::Authority;
use http::{Request, Response, Uri, header};
use http_body::{Body as HttpBody, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::shares::{Shares, Slot, host};

use super::idle::{Idle, Keep, State};
use super::{Call, Connector, UpstreamError};
use crate::body::{Body, BoxError, Polled};
use crate::limits::{HTTP2_IDLE_MAX, HTTP2_WINDOW_BYTES};

#[derive(Debug)]
pub(super) struct Pool {
    connector: Connector,
    idle: Arc<Idle<Connection>>,
    requests: Arc<Shares<IpAddr>>,
}

impl Pool {
    pub(super) fn new(connector: Connector, requests: Arc<Shares<IpAddr>>) -> Self {
        Self { connector, idle: Idle::new(HTTP2_IDLE_MAX), requests }
    }

    pub(super) async fn send(
        &self,
        address: &Arc<str>,
        mut request: Request<Body>,
        call: &Call<'_>,
    ) -> Result<Response<Body>, UpstreamError> {
        let slot = self.requests.take(host(call.client)).ok_or(UpstreamError::TooMany)?;
        let target = self.connector.uri(address).map_err(UpstreamError::Connect)?;
        move_host(&mut request, target);
        let (mut request, upload) = track_upload(request);
        loop {
            let kept = self.idle.take(address);
            let is_reused = kept.is_some();
            let mut connection = match kept {
                Some(connection) => connection,
                None => {
                    call.connecting(self.connect(address)).await?.map_err(UpstreamError::Connect)?
                }
            };
            let mut error =
                match call.with_idle_timeout(connection.sender.try_send_request(request)).await? {
                    Ok(response) => {
                        let (connection, idle) =
                            (Some((address.clone(), connection)), self.idle.clone());
                        let answer =
                            |inner| Answer { inner, upload, connection, idle, _slot: slot };
                        return Ok(response.map(answer).map(Body::new));
                    }
                    Err(error) => error,
                };
            // The request comes back if the backend had closed the idle connection.
            let unsent = error.take_message().filter(|_| is_reused);
            request = unsent.ok_or_else(|| UpstreamError::Exchange(error.into_error().into()))?;
        }
    }

    async fn connect(&self, address: &str) -> Result<Connection, BoxError> {
        let (stream, closed) = (self.connector.connect(address).await?, Shutdown::new());
        let mut builder = Builder::new(Tasks(closed.clone()));
        builder.initial_stream_window_size(HTTP2_WINDOW_BYTES);
        let (sender, running) = builder.handshake(stream).await?;
        tasks::spawn_isolated(
            "ingress-backend",
            closed.clone(),
            async move { drop(running.await) },
        );
        Ok(Connection { sender, closed })
    }
}

/// In HTTP/2 the host is `:authority`, which no `Host` may contradict (RFC 9113, section 8.3.1).
fn move_host(request: &mut Request<Body>, target: Uri) {
    let host = request.headers_mut().remove(header::HOST);
    let mut uri = target.into_parts();
    uri.path_and_query = request.uri().path_and_query().cloned().or(uri.path_and_query);
    uri.authority = host.and_then(|it| Authority::try_from(it.as_bytes()).ok()).or(uri.authority);
    *request.uri_mut() = Uri::from_parts(uri).expect("it has the same parts as before");
}

/// The reference is alive until the request's body has been sent.
fn track_upload(request: Request<Body>) -> (Request<Body>, Weak<()>) {
    let sending = Arc::new(());
    let upload = Arc::downgrade(&sending);
    let hold = move |error: BoxError| {
        // The closure owns it, and is dropped with the body.
        let _ = &sending;
        error
    };
    (request.map(|body| body.map_err(hold).boxed()), upload)
}

/// Closed when dropped, even if an upload still waits for the backend to read.
#[derive(Debug)]
struct Connection {
    sender: SendRequest<Body>,
    closed: Shutdown,
}

impl Keep for Connection {
    fn state(&self) -> State {
        if self.sender.is_closed() { State::Closed } else { State::Ready }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.closed.trigger();
    }
}

/// Runs hyper's tasks of one connection until it is closed.
#[derive(Clone)]
struct Tasks(Shutdown);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        tasks::spawn_isolated("ingress-backend", self.0.clone(), task);
    }
}

/// The body of a response. Its connection is used again if the exchange was complete.
struct Answer {
    inner: Incoming,
    upload: Weak<()>,
    connection: Option<(Arc<str>, Connection)>,
    idle: Arc<Idle<Connection>>,
    _slot: Slot<IpAddr>,
}

impl Drop for Answer {
    fn drop(&mut self) {
        let is_complete = self.inner.is_end_stream() && self.upload.strong_count() == 0;
        if let Some((address, connection)) = self.connection.take_if(|_| is_complete) {
            self.idle.put(address, connection);
        }
    }
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        Pin::new(&mut self.inner).poll_frame(context).map_err(BoxError::from)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
