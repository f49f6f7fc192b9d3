//! The accept loop: serves gRPC and HTTP/1.1 on one port, with connection limits and a graceful
//! drain.
//!
//! Listeners are bound before the data is opened, so that a port conflict fails early. Until the
//! member is ready, only health probes are served.

mod access;
pub(crate) mod authority;
mod bandwidth_ping;
mod clients;
mod connection;
pub(crate) mod control_frames;
mod door;
pub mod front;
pub(crate) mod gateway;
mod grpc;
pub(crate) mod handler;
mod health;
mod http;
mod let_go;
mod listener;
pub(crate) mod listener_set;
mod metered_body;
pub mod page;
mod reflection;
pub(crate) mod rpc_list;
pub(crate) mod starting;
mod stream_body;
mod txns;
mod unary;
pub(crate) mod unready;

pub(crate) use clients::ClientRouter;
pub(crate) use grpc::Grpc;
pub(crate) use http::Endpoints;
pub(crate) use listener::{BoundListener, ListenError, bind, bind_tcp, is_secure};

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ::http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_proto::EtcdError;
use kijabi_store_base::limits::CLIENT_CONNECTIONS_MAX;
use tokio::sync::Semaphore;
use tonic::body::Body;

use self::handler::Handler;
use crate::base::task_group::Spawner;
use crate::cluster::rpc::MembershipService;
use crate::config::KeepAlive;
use crate::replication::peer_service::PeerService;
use crate::security::tls::Handshakes;

/// Grace period for open connections at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// File descriptors reserved for data files and peers.
const RESERVED_DESCRIPTORS: usize = 150;
/// The part of that reserve that `--listen-metrics-urls` may use.
const METRICS_DESCRIPTORS: usize = 16;

/// Counts the process's connections by references, since all listeners share one descriptor limit.
static CONNECTIONS: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// The purpose of a listener.
#[derive(Clone)]
pub(crate) enum Role {
    /// Clients: gRPC, the JSON gateway and the endpoints.
    Clients(Arc<Endpoints>, Box<ClientRouter>),
    /// The metrics URLs: only the HTTP endpoints.
    Metrics(Arc<Endpoints>),
    /// The peer URLs.
    Peers(Arc<Endpoints>, PeerService, MembershipService, Spawner),
    /// Another server of the API, such as a proxy.
    Custom(Arc<dyn Handler>),
}

/// What a port serves.
#[derive(Clone)]
pub(crate) struct Service {
    /// Its handlers.
    pub(crate) role: Role,
    /// The accepted protocols.
    pub(crate) protocols: Protocols,
    /// Most streams on one connection.
    pub(crate) max_concurrent_streams: u32,
    /// HTTP/2 keepalive settings.
    pub(crate) keep_alive: KeepAlive,
}

/// The protocols that a port accepts; `--listen-client-http-urls` separates them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocols {
    Both,
    GrpcOnly,
    HttpOnly,
}

/// Properties of a request's connection.
#[derive(Clone, Copy, Debug)]
struct Transport {
    /// Whether it has TLS.
    secure: bool,
}

impl Service {
    /// Peer connections run in Raft's task, which must not wait for the state machine.
    fn would_block_raft(&self, request: &::http::Request<Incoming>) -> bool {
        matches!(self.role, Role::Peers(..))
            && (!Grpc::handles(request)
                || MembershipService::handles(request)
                || PeerService::reads_state(request.uri().path()))
    }

    async fn handle_in_task(
        self: Arc<Self>,
        request: ::http::Request<Incoming>,
        transport: Transport,
    ) -> Response<Body> {
        let (mut sender, receiver) = tokio::sync::oneshot::channel();
        tasks::spawn("peer-request", async move {
            tokio::select! {
                () = sender.closed() => {}
                response = self.handle(request, transport) => drop(sender.send(response)),
            }
        });
        receiver.await.unwrap_or_else(|_| tonic::Status::from(EtcdError::Stopped).into_http())
    }

    /// Counts a connection, unless it would take a descriptor that files or members may need.
    fn take_descriptor(&self) -> Option<Arc<()>> {
        let limit = match self.role {
            Role::Clients(..) | Role::Custom(_) => descriptors_max(),
            Role::Metrics(_) => descriptors_max() + METRICS_DESCRIPTORS,
            Role::Peers(..) => usize::MAX,
        };
        (Arc::strong_count(&CONNECTIONS) <= limit).then(|| Arc::clone(&CONNECTIONS))
    }

    async fn handle(
        &self,
        request: ::http::Request<Incoming>,
        transport: Transport,
    ) -> Response<Body> {
        let is_accepted = match self.protocols {
            Protocols::Both => true,
            Protocols::GrpcOnly => Grpc::handles(&request),
            Protocols::HttpOnly => !Grpc::handles(&request),
        };
        if !is_accepted {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
            return response;
        }
        match &self.role {
            Role::Clients(endpoints, clients) => {
                clients.handle(request, endpoints, transport.secure).await
            }
            Role::Metrics(endpoints) => {
                let uri = request.uri();
                Box::pin(endpoints.handle(request.method(), uri.path(), uri.query())).await
            }
            Role::Peers(_, _, membership, _) if MembershipService::handles(&request) => {
                Box::pin(membership.handle(request)).await
            }
            Role::Peers(_, peers, ..)
                if request.method() == Method::POST && Grpc::handles(&request) =>
            {
                Box::pin(peers.handle(request)).await
            }
            Role::Peers(endpoints, ..) => endpoints.handle_peer(request.method(), request.uri()),
            Role::Custom(handler) => handler.answer(request).await,
        }
    }
}

/// Accepts until the member stops, then lets open connections finish.
pub(crate) async fn run(bound: Arc<BoundListener>, service: Service, shutdown: Shutdown) {
    let (limit, service) = (connections_max(), Arc::new(service));
    let slots = Arc::new(Semaphore::new(limit));
    let handshakes = Handshakes::default();
    // Closes the connections that outlast the drain.
    let force_close = Shutdown::new();
    loop {
        let accepted = tokio::select! {
            () = shutdown.wait() => break,
            accepted = bound.accept() => accepted,
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of descriptors, or a connection that was reset before it was accepted.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            }
        };
        let Some(slot) = Arc::clone(&slots).try_acquire_owned().ok().zip(service.take_descriptor())
        else {
            tracing::warn!(limit = limit, "too many connections; one was closed");
            continue;
        };
        let (service, shutdown) = (Arc::clone(&service), shutdown.clone());
        let (tls, handshakes) = (bound.tls().cloned(), handshakes.clone());
        let is_mixed = bound.is_mixed();
        let role = service.role.clone();
        // Boxed, or each wrapping future would reserve space for it in the task.
        let serving = Box::pin(async move {
            let mut tls = tls.as_deref();
            if is_mixed {
                let is_plain = tokio::select! {
                    () = shutdown.wait() => return,
                    begins_with_tls = stream.begins_with_tls() => !begins_with_tls,
                };
                tls = tls.filter(|_| !is_plain);
            }
            connection::serve(stream, remote, tls, &handshakes, service, shutdown).await;
            drop(slot);
        });
        match role {
            // Peer traffic is for Raft, so it runs in Raft's task group.
            Role::Peers(.., raft) => raft.spawn_until(force_close.clone(), serving),
            _ => drop(tasks::spawn_until("connection", force_close.clone(), serving)),
        }
    }
    // Acquiring all permits waits for all connections to close.
    let all = u32::try_from(limit).unwrap_or(u32::MAX);
    if tokio::time::timeout(DRAIN_TIMEOUT, slots.acquire_many(all)).await.is_err() {
        force_close.trigger();
        let _ = slots.acquire_many(all).await;
    }
}

/// Serves the members that reach this one only through a tunnel, until it stops.
pub(crate) async fn run_tunnels(peers: PeerService, service: Service, shutdown: Shutdown) {
    let (service, slots) = (Arc::new(service), Arc::new(Semaphore::new(connections_max())));
    let serve = |stream| {
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else { return };
        let (service, transport) = (Arc::clone(&service), Transport { secure: false });
        let serving = connection::serve_http(
            Box::new(stream),
            None,
            transport,
            None,
            service,
            shutdown.clone(),
        );
        let serving = async move {
            serving.await;
            drop(slot);
        };
        tasks::spawn_until("tunnel", shutdown.clone(), Box::pin(serving));
    };
    tokio::select! {
        () = shutdown.wait() => {}
        () = peers.offer_tunnels(&serve) => {}
    }
}

/// The connection limit of one listener.
fn connections_max() -> usize {
    descriptors_max().min(CLIENT_CONNECTIONS_MAX)
}

/// The process's connection limit: its descriptor limit minus the reserve.
fn descriptors_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let descriptors = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    descriptors.saturating_sub(RESERVED_DESCRIPTORS).max(RESERVED_DESCRIPTORS)
}
