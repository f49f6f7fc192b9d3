//! What a request is for: a call that the proxy knows, one that it passes on, or a page.
//!
//! Owns: the dispatch. Must not know: what is answered. A newcomer's trap: locks and elections are
//! passed on as they are, so their keys are not in the namespace, as with etcd's proxy.

use std::sync::Arc;

use ::http::{Request, Response, Version, header};
use futures::future::BoxFuture;
use hyper::body::Incoming;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::kv_server::KvServer;
use kijabi_proto::etcdserverpb::watch_server::WatchServer;
use kijabi_server::front::{self, Handler};
use tonic::Status;
use tonic::body::Body;
use tonic_prost::ProstCodec;
use tower::{Service as _, service_fn};

use crate::cluster::{self, Advertised};
use crate::http::Pages;
use crate::kv::KvService;
use crate::lease;
use crate::limits::REQUEST_BYTES_MAX;
use crate::namespace::Namespace;
use crate::relay::relay;
use crate::upstream::Upstream;
use crate::watch::WatchService;

/// Services whose calls are passed on.
const PASSED_ON: [&str; 6] = [
    "/etcdserverpb.Lease/",
    "/etcdserverpb.Cluster/",
    "/etcdserverpb.Maintenance/",
    "/etcdserverpb.Auth/",
    "/v3lockpb.Lock/",
    "/v3electionpb.Election/",
];

/// A proxy's port for clients.
pub(crate) struct Server(Arc<Shared>);

/// The port for health and metrics alone.
pub(crate) struct Monitoring(pub(crate) Pages);

struct Shared {
    members: Upstream,
    space: Namespace,
    kv: KvService,
    kv_server: KvServer<KvService>,
    watch_server: WatchServer<WatchService>,
    /// How clients find this proxy; none = they get the members.
    advertised: Option<Advertised>,
    send_bytes_max: usize,
    pages: Pages,
    logs_calls: bool,
}

// === impl Server ===

impl Server {
    pub(crate) fn new(
        pages: Pages,
        space: Namespace,
        advertised: Option<Advertised>,
        send_bytes_max: usize,
        logs_calls: bool,
    ) -> Self {
        let kv = pages.kv.clone();
        let watch = WatchService(pages.hub.clone());
        Self(Arc::new(Shared {
            members: pages.members.clone(),
            space,
            kv_server: KvServer::new(kv.clone()).max_decoding_message_size(REQUEST_BYTES_MAX),
            watch_server: WatchServer::new(watch).max_decoding_message_size(REQUEST_BYTES_MAX),
            kv,
            advertised,
            send_bytes_max,
            pages,
            logs_calls,
        }))
    }
}

impl Handler for Server {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            if !is_grpc(&request) {
                return shared.pages.answer(request.method(), request.uri().path()).await;
            }
            let path = request.uri().path().to_owned();
            let response = front::reworded(&path, shared.call(&path, request.map(Body::new)).await);
            if shared.logs_calls {
                let status = Status::from_header_map(response.headers());
                let code = status.map(|status| format!("{:?}", status.code()));
                tracing::info!(method = path, code, "answered a call");
            }
            response
        })
    }
}

impl Handler for Monitoring {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        let pages = self.0.clone();
        Box::pin(async move { pages.answer(request.method(), request.uri().path()).await })
    }
}

fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

// === impl Shared ===

impl Shared {
    async fn call(&self, path: &str, request: Request<Body>) -> Response<Body> {
        match path {
            "/etcdserverpb.Watch/Watch" => {
                infallible(self.watch_server.clone().call(request).await)
            }
            "/etcdserverpb.Cluster/MemberList" if self.advertised.is_some() => {
                self.member_list(request).await
            }
            "/etcdserverpb.Lease/LeaseTimeToLive" if !self.space.is_empty() => {
                self.time_to_live(request).await
            }
            path if path.starts_with("/etcdserverpb.KV/") => {
                infallible(self.kv_server.clone().call(request).await)
            }
            path if PASSED_ON.iter().any(|service| path.starts_with(service)) => {
                // Keys go with their lease, and who may read them changes with users and roles.
                let outdates =
                    path.ends_with("/LeaseRevoke") || path.starts_with("/etcdserverpb.Auth/");
                // Also before, as the client may leave without the answer.
                if outdates {
                    self.kv.forget();
                }
                let response = relay(&self.members, request, self.send_bytes_max).await;
                if outdates {
                    self.kv.forget();
                }
                response
            }
            _ => unknown(path).into_http(),
        }
    }

    async fn member_list(&self, request: Request<Body>) -> Response<Body> {
        let (kv, space, advertised) =
            (self.kv.clone(), self.space.clone(), self.advertised.clone());
        let answer = service_fn(move |request: tonic::Request<pb::MemberListRequest>| {
            let (kv, space, advertised) = (kv.clone(), space.clone(), advertised.clone());
            async move {
                let advertised = advertised.ok_or_else(|| Status::internal("no address"))?;
                cluster::member_list(kv, space, advertised, request).await
            }
        });
        let codec = ProstCodec::<pb::MemberListResponse, pb::MemberListRequest>::default();
        tonic::server::Grpc::new(codec).unary(answer, request).await
    }

    async fn time_to_live(&self, request: Request<Body>) -> Response<Body> {
        let (members, space) = (self.members.clone(), self.space.clone());
        let answer = service_fn(move |request: tonic::Request<pb::LeaseTimeToLiveRequest>| {
            lease::time_to_live(members.clone(), space.clone(), request)
        });
        let codec =
            ProstCodec::<pb::LeaseTimeToLiveResponse, pb::LeaseTimeToLiveRequest>::default();
        tonic::server::Grpc::new(codec).unary(answer, request).await
    }
}

fn infallible<T>(result: Result<T, std::convert::Infallible>) -> T {
    match result {
        Ok(value) => value,
        Err(never) => match never {},
    }
}

/// The words of Go's gRPC.
fn unknown(path: &str) -> Status {
    let service =
        path.trim_start_matches('/').rsplit_once('/').map_or(path, |(service, _)| service);
    Status::unimplemented(format!("unknown service {service}"))
}
