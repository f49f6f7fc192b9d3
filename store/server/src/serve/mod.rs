//! Sockets: gRPC and HTTP/1.1 on one port.
//!
//! Owns: listening, connections, telling gRPC from plain HTTP. Must not know: what a request asks.
//! A newcomer's trap: listeners are bound before the data is opened, so that a taken port costs
//! nothing, but only probes are answered before the member is ready.

mod access;
pub(crate) mod authority;
pub(crate) mod calm;
mod clients;
mod connection;
mod counted;
pub(crate) mod gateway;
mod grpc;
pub(crate) mod handler;
mod health;
mod http;
mod listener;
pub(crate) mod offered;
pub mod page;
mod reflection;
pub(crate) mod starting;
mod stream_body;
mod txns;
mod unary;
pub(crate) mod unready;

pub(crate) use clients::Clients;
pub(crate) use grpc::Grpc;
pub(crate) use http::Endpoints;
pub(crate) use listener::{Bound, ListenError, bind, bind_tcp, is_secure};

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ::http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use kijabi_base::limits::CLIENT_CONNECTIONS_MAX;
use kijabi_base::tasks::{self, Shutdown};
use tokio::sync::Semaphore;
use tonic::body::Body;

use self::handler::Handler;
use crate::cluster::remote::MembershipPort;
use crate::config::KeepAlive;
use crate::crew::Spawner;
use crate::replication::port::PeerPort;
use crate::status::EtcdError;
use crate::tls::Handshakes;

/// How long connections may finish what they are doing when the member stops.
const DRAIN: Duration = Duration::from_secs(3);
/// Descriptors kept for files and other members.
const RESERVED_DESCRIPTORS: usize = 150;
/// Of those, the ports of `--listen-metrics-urls` may take so many.
const MONITORING_DESCRIPTORS: usize = 16;

/// Each connection of this process holds a reference: all listeners share its descriptors.
static CONNECTIONS: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// Whom a port is for.
#[derive(Clone)]
pub(crate) enum Role {
    /// Clients: gRPC, the JSON gateway and the endpoints.
    Clients(Arc<Endpoints>, Box<Clients>),
    /// Monitoring: the endpoints.
    Monitoring(Arc<Endpoints>),
    /// Other members.
    Members(Arc<Endpoints>, PeerPort, MembershipPort, Spawner),
    /// Another server of the API, such as a proxy.
    Guest(Arc<dyn Handler>),
}

/// What a port serves.
#[derive(Clone)]
pub(crate) struct Service {
    /// Whom it is for.
    pub(crate) role: Role,
    /// Which protocols the port takes.
    pub(crate) protocols: Protocols,
    /// Most streams on one connection.
    pub(crate) max_concurrent_streams: u32,
    /// How idle connections are kept.
    pub(crate) keep_alive: KeepAlive,
}

/// Which protocols a port takes (`--listen-client-http-urls` parts them).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocols {
    Both,
    GrpcOnly,
    HttpOnly,
}

/// How a request came in.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    /// With TLS.
    secure: bool,
}

impl Service {
    /// Members' connections run in Raft's task, which must not wait for the state machine.
    fn would_block_raft(&self, request: &::http::Request<Incoming>) -> bool {
        matches!(self.role, Role::Members(..))
            && (!Grpc::is_for(request)
                || MembershipPort::is_for(request)
                || PeerPort::reads_state(request.uri().path()))
    }

    async fn answer_in_task(
        self: Arc<Self>,
        request: ::http::Request<Incoming>,
        arrival: Arrival,
    ) -> Response<Body> {
        let (mut sender, receiver) = tokio::sync::oneshot::channel();
        tasks::spawn("peer-request", async move {
            tokio::select! {
                () = sender.closed() => {}
                response = self.answer(request, arrival) => drop(sender.send(response)),
            }
        });
        receiver.await.unwrap_or_else(|_| tonic::Status::from(EtcdError::Stopped).into_http())
    }

    /// Counts a connection, unless it would take a descriptor that files or members may need.
    fn take_descriptor(&self) -> Option<Arc<()>> {
        let most = match self.role {
            Role::Clients(..) | Role::Guest(_) => descriptors_max(),
            Role::Monitoring(_) => descriptors_max() + MONITORING_DESCRIPTORS,
            Role::Members(..) => usize::MAX,
        };
        (Arc::strong_count(&CONNECTIONS) <= most).then(|| Arc::clone(&CONNECTIONS))
    }

    async fn answer(&self, request: ::http::Request<Incoming>, arrival: Arrival) -> Response<Body> {
        let taken = match self.protocols {
            Protocols::Both => true,
            Protocols::GrpcOnly => Grpc::is_for(&request),
            Protocols::HttpOnly => !Grpc::is_for(&request),
        };
        if !taken {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
            return response;
        }
        match &self.role {
            Role::Clients(endpoints, clients) => {
                clients.answer(request, endpoints, arrival.secure).await
            }
            Role::Monitoring(endpoints) => {
                let uri = request.uri();
                Box::pin(endpoints.answer(request.method(), uri.path(), uri.query())).await
            }
            Role::Members(_, _, membership, _) if MembershipPort::is_for(&request) => {
                Box::pin(membership.answer(request)).await
            }
            Role::Members(_, peers, ..)
                if request.method() == Method::POST && Grpc::is_for(&request) =>
            {
                Box::pin(peers.answer(request)).await
            }
            Role::Members(endpoints, ..) => {
                endpoints.answer_member(request.method(), request.uri())
            }
            Role::Guest(handler) => handler.answer(request).await,
        }
    }
}

/// Accepts until the member stops, then lets open connections finish.
pub(crate) async fn run(bound: Arc<Bound>, service: Service, shutdown: Shutdown) {
    let (most, service) = (connections_max(), Arc::new(service));
    let slots = Arc::new(Semaphore::new(most));
    let handshakes = Handshakes::default();
    // Ends connections that do not end by themselves.
    let cut = Shutdown::new();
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
            tracing::warn!(limit = most, "too many connections; one was closed");
            continue;
        };
        let (service, shutdown) = (Arc::clone(&service), shutdown.clone());
        let (tls, handshakes) = (bound.tls().cloned(), handshakes.clone());
        let is_mixed = bound.is_mixed();
        let role = service.role.clone();
        // In a box: each of those that pass it on would keep room for it in the task.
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
            // What members say to each other is for Raft.
            Role::Members(.., raft) => raft.spawn_until(cut.clone(), serving),
            _ => drop(tasks::spawn_until("connection", cut.clone(), serving)),
        }
    }
    // Taking all slots is waiting for all connections.
    let all = u32::try_from(most).unwrap_or(u32::MAX);
    if tokio::time::timeout(DRAIN, slots.acquire_many(all)).await.is_err() {
        cut.trigger();
        let _ = slots.acquire_many(all).await;
    }
}

/// Serves the members that reach this one only through a tunnel, until it stops.
pub(crate) async fn run_tunnels(peers: PeerPort, service: Service, shutdown: Shutdown) {
    let (service, slots) = (Arc::new(service), Arc::new(Semaphore::new(connections_max())));
    let serve = |stream| {
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else { return };
        let (service, arrival) = (Arc::clone(&service), Arrival { secure: false });
        let serving =
            connection::speak(Box::new(stream), None, arrival, None, service, shutdown.clone());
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

/// Connections of one listener.
fn connections_max() -> usize {
    descriptors_max().min(CLIENT_CONNECTIONS_MAX)
}

/// Connections of the process: what the descriptors allow, with some left for files.
fn descriptors_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let descriptors = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    descriptors.saturating_sub(RESERVED_DESCRIPTORS).max(RESERVED_DESCRIPTORS)
}
