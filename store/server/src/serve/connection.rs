//! Serves one connection: the TLS handshake, the client's identity, and the HTTP limits.
//!
//! No HTTP timeout runs until the protocol is known, so `AuthorityRewriter` has its own.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use kijabi_common::tasks::Shutdown;
use kijabi_net::gather::{Gather, Streams};
use kijabi_net::head;
use tokio::sync::Notify;

use super::authority::AuthorityRewriter;
use super::bandwidth_ping::BandwidthPings;
use super::control_frames::ControlFrameLimiter;
use super::handler::Stream;
use super::let_go::{self, Leave};
use super::listener::AcceptedStream;
use super::stream_body::StreamBody;
use super::{Role, Service, Transport};
use crate::base::framing::PREFIX_BYTES;
use crate::base::limits::{
    H2_HEADER_BYTES_MAX, H2_PENDING_RESETS_MAX, H2_RESETS_BY_ERROR_MAX, H2_SEND_BUFFER_BYTES,
    H2_STREAMS_MAX,
};
use crate::base::task_group::{Spawner, TaskGroup};
use crate::replication::peer::tunnel;
use crate::security::tls::{self, Handshakes, PeerIdentity, ServerTls};
use crate::service::Connection;

/// Timeout for the headers of an HTTP/1.1 request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// HTTP/2 flow control: room for one large request on a stream, and for several on a connection.
const WINDOW_BYTES: (u32, u32) = (1 << 20, 4 << 20);
/// The same where clients send tiny requests without waiting. The library closes a connection whose
/// unread frames, at 256 bytes each, come to half of its window. A stream's window must run out
/// first, even with empty messages, because that only slows the client down.
const CLIENT_WINDOW_BYTES: (u32, u32) = (512 << 10, 64 << 20);
const _: () =
    assert!(CLIENT_WINDOW_BYTES.0 / PREFIX_BYTES as u32 * 256 < CLIENT_WINDOW_BYTES.1 / 2);

/// Calls that a client cancelled before the member accepted them, as during a stall.
const CLIENT_PENDING_RESETS_MAX: usize = 4_096;

/// Serves a connection until its end, or until the member stops.
pub(super) async fn serve(
    stream: AcceptedStream,
    remote: Option<SocketAddr>,
    tls: Option<&ServerTls>,
    handshakes: &Handshakes,
    service: Arc<Service>,
    shutdown: Shutdown,
) {
    // Boxed, because the handshake and connection futures differ greatly in size, and a task keeps
    // the space for its largest state as long as it lives.
    let Some(tls) = tls else {
        let transport = Transport { secure: false };
        return Box::pin(serve_http(Box::new(stream), remote, transport, None, service, shutdown))
            .await;
    };
    let handshake = tokio::select! {
        () = shutdown.wait() => return,
        handshake = Box::pin(tls::accept(tls, stream, remote, handshakes)) => handshake,
    };
    if let Some((stream, identity)) = handshake {
        let transport = Transport { secure: true };
        Box::pin(serve_http(Box::new(stream), remote, transport, identity, service, shutdown))
            .await;
    }
}

/// The stream's type is erased so that HTTP is compiled once, with or without TLS.
pub(super) async fn serve_http(
    stream: Box<dyn Stream>,
    remote: Option<SocketAddr>,
    transport: Transport,
    identity: Option<PeerIdentity>,
    service: Arc<Service>,
    shutdown: Shutdown,
) {
    let (task_group, spawner) = TaskGroup::new();
    let (builder, streams) = (builder(&service, spawner), Streams::default());
    let stream = BandwidthPings::new(Gather::new(stream, streams.clone()));
    let connection = Connection::next(remote, transport.secure);
    let left = Arc::new(Notify::new());
    let leaving = Arc::clone(&left);
    let handler = hyper::service::service_fn(move |mut request: http::Request<_>| {
        request.extensions_mut().insert(connection);
        if let Some(identity) = &identity {
            request.extensions_mut().insert(identity.clone());
        }
        // Tunnel offers are always open and idle, so write batching must not wait for them.
        let stream =
            if tunnel::is_offer(&request) { Streams::default().open() } else { streams.open() };
        let service = Arc::clone(&service);
        let leaving = Arc::clone(&leaving);
        // Boxed, so that a long-lived stream does not keep the handler future's memory.
        Box::pin(async move {
            let method = request.method().clone();
            let response = if service.would_block_raft(&request) {
                Box::pin(service.handle_in_task(request, transport)).await
            } else {
                service.handle(request, transport).await
            };
            if response.extensions().get::<Leave>().is_some() {
                leaving.notify_one();
            }
            let response = head::response_to(&method, response);
            Ok::<_, Infallible>(response.map(|body| StreamBody::new(body, stream)))
        })
    });
    let stream = TokioIo::new(AuthorityRewriter::new(ControlFrameLimiter::new(stream)));
    let serving = async {
        let mut serving = std::pin::pin!(builder.serve_connection_with_upgrades(stream, handler));
        tokio::select! {
            result = serving.as_mut() => return result,
            () = shutdown.wait() => {}
            () = let_go::is_due(&left) => {}
        }
        serving.as_mut().graceful_shutdown();
        serving.await
    };
    // All requests of a connection run in its task.
    if let Err(error) = task_group.run(serving).await {
        tracing::debug!(%error, "a connection ended with an error");
    }
}

// Differs from etcd: a connection is closed if several of its streams are full of tiny requests.
//
// Differs from etcd: a connection has at most `H2_STREAMS_MAX` streams, whatever
// `--max-concurrent-streams` says; as usual in HTTP/2, further ones wait.
fn builder(service: &Service, spawner: Spawner) -> auto::Builder<Spawner> {
    let mut builder = auto::Builder::new(spawner);
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let keep_alive = service.keep_alive;
    let pings = !keep_alive.interval.is_zero() && !keep_alive.timeout.is_zero();
    let is_for_clients = matches!(service.role, Role::Clients(..) | Role::Custom(_));
    let (stream_window, connection_window) =
        if is_for_clients { CLIENT_WINDOW_BYTES } else { WINDOW_BYTES };
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window)
        .max_concurrent_streams(service.max_concurrent_streams.min(H2_STREAMS_MAX))
        .max_header_list_size(H2_HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(if is_for_clients {
            CLIENT_PENDING_RESETS_MAX
        } else {
            H2_PENDING_RESETS_MAX
        })
        .max_local_error_reset_streams(H2_RESETS_BY_ERROR_MAX)
        .max_send_buf_size(H2_SEND_BUFFER_BYTES)
        // Differs from etcd: plain HTTP over HTTP/2 has no `Date` header. gRPC never has one, and
        // both share a connection.
        .auto_date_header(false)
        .keep_alive_interval(pings.then_some(keep_alive.interval))
        .keep_alive_timeout(keep_alive.timeout);
    builder
}
