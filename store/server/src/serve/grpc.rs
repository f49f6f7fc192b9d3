//! Dispatches gRPC requests to the services.
//!
//! The message size limit is the request limit plus etcd's overhead, so that a request just over
//! the limit gets etcd's error rather than the transport's.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, Version, header};
use http_body::Body as HttpBody;
use kijabi_common::clock;
use kijabi_proto::etcdserverpb::auth_server::AuthServer;
use kijabi_proto::etcdserverpb::cluster_server::ClusterServer;
use kijabi_proto::etcdserverpb::kv_server::{Kv as _, KvServer};
use kijabi_proto::etcdserverpb::lease_server::LeaseServer;
use kijabi_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use kijabi_proto::etcdserverpb::watch_server::WatchServer;
use kijabi_proto::health::health_server::HealthServer;
use kijabi_proto::standby::standby_server::StandbyServer;
use kijabi_proto::usage::usage_server::UsageServer;
use kijabi_proto::v3electionpb::election_server::ElectionServer;
use kijabi_proto::v3lockpb::lock_server::LockServer;
use kijabi_proto::{TXN_PATH, TXNS_PATH};
use kijabi_store_base::limits::GRPC_OVERHEAD_BYTES;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service as _;

use super::metered_body::{self, MeteredRequest, MeteredResponse};
use super::{door, reflection, txns, unary};
use crate::cluster::Cluster;
use crate::hub::Hub;
use crate::maintenance::background::DatabaseSize;
use crate::replication::consensus::Applier;
use crate::service;
use crate::service::auth::AuthService;
use crate::service::cluster::ClusterService;
use crate::service::concurrency::Concurrency;
use crate::service::decode_error;
use crate::service::election::ElectionService;
use crate::service::health::HealthService;
use crate::service::kv::{KvService, RANGE_STREAM_PATH};
use crate::service::lease::LeaseService;
use crate::service::lock::LockService;
use crate::service::maintenance::MaintenanceService;
use crate::service::meter::Meter;
use crate::service::standby::StandbyService;
use crate::service::usage::UsageService;
use crate::service::watch::WatchService;
use crate::store::Store;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::metrics::rpc::Call;

/// The calls that may last for any time.
const STREAMS: [&str; 5] = ["/Watch", "/LeaseKeepAlive", "/Snapshot", "/RangeStream", "/Observe"];

/// All services. Clones share state.
#[derive(Clone)]
pub(crate) struct Grpc {
    /// The service behind `kv`, for the fast path.
    kv_service: Arc<KvService>,
    kv: KvServer<KvService>,
    watch: WatchServer<WatchService>,
    lease: LeaseServer<LeaseService>,
    cluster: ClusterServer<ClusterService>,
    maintenance: MaintenanceServer<MaintenanceService>,
    auth: AuthServer<AuthService>,
    lock: LockServer<LockService>,
    election: ElectionServer<ElectionService>,
    health: HealthServer<HealthService>,
    standby: StandbyServer<StandbyService>,
    usage: UsageServer<UsageService>,
    store: Store,
    metrics: Arc<Metrics>,
    /// The message size limit.
    bytes_max: usize,
}

/// The most frequent RPCs, which bypass tonic (`unary.rs`).
#[derive(Clone, Copy)]
enum FastPath {
    Range,
    Put,
    DeleteRange,
    Txn,
}

impl Grpc {
    pub(crate) fn new(
        store: &Store,
        hub: Arc<Hub>,
        applier: Applier,
        size: DatabaseSize,
        metrics: Arc<Metrics>,
        cluster: Cluster,
        standby: StandbyService,
    ) -> Self {
        let bytes_max = store.config().max_request_bytes + GRPC_OVERHEAD_BYTES;
        let store = || store.clone();
        let maintenance = MaintenanceService::new(store(), applier, size);
        let health = HealthService::new(store().shutdown().clone());
        let concurrency = Concurrency::new(store(), Arc::clone(&hub));
        let kv_service = Arc::new(KvService::new(store()));
        let usage = UsageService::new(store(), Arc::clone(&kv_service.log.usage));
        Self {
            kv: KvServer::from_arc(Arc::clone(&kv_service)).max_decoding_message_size(bytes_max),
            kv_service,
            watch: WatchServer::new(WatchService::new(store(), hub))
                .max_decoding_message_size(bytes_max),
            lease: LeaseServer::new(LeaseService::new(store()))
                .max_decoding_message_size(bytes_max),
            cluster: ClusterServer::new(ClusterService::new(store(), cluster)),
            maintenance: MaintenanceServer::new(maintenance),
            auth: AuthServer::new(AuthService::new(store())),
            lock: LockServer::new(LockService::new(Arc::clone(&concurrency)))
                .max_decoding_message_size(bytes_max),
            election: ElectionServer::new(ElectionService::new(concurrency))
                .max_decoding_message_size(bytes_max),
            health: HealthServer::new(health),
            standby: StandbyServer::new(standby),
            usage: UsageServer::new(usage),
            store: store(),
            metrics,
            bytes_max,
        }
    }

    /// Whether a request is gRPC. HTTP/1.1 never counts, so that whatever a browser can send goes
    /// through the access controller.
    pub(crate) fn handles<B>(request: &Request<B>) -> bool {
        request.version() == Version::HTTP_2
            && request
                .headers()
                .get(header::CONTENT_TYPE)
                .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
    }

    pub(crate) async fn handle<B>(&self, mut request: Request<B>) -> Response<Body>
    where
        B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let mut changes = None;
        if self.store.door().is_watched() {
            match door::admit(&self.store, &request) {
                Ok(admitted) => changes = admitted,
                Err(refusal) => return refusal.into_http(),
            }
        }
        let version = request.headers().get("client-api-version");
        let version = version.and_then(|version| version.to_str().ok());
        let Some(mut call) = self.metrics.rpc.begin(request.uri().path(), version) else {
            if request.uri().path() == TXNS_PATH {
                return Box::pin(self.handle_txns(request.map(Body::new))).await;
            }
            return Box::pin(self.dispatch(request.map(Body::new))).await;
        };
        if let Some(fast) = FastPath::from_path(request.uri().path())
            && unary::supports(request.headers())
        {
            return self.handle_fast(fast, request, call).await;
        }
        let (method, meter) = (Arc::clone(call.method()), self.meter(&mut request));
        let request =
            request.map(|body| Body::new(MeteredRequest::new(body, method, meter.clone())));
        // Cloning shares the path's bytes.
        let (uri, started) = (request.uri().clone(), clock::now());
        let remote = request.extensions().get::<service::Connection>().and_then(|it| it.remote);
        let response = Box::pin(self.dispatch(request)).await;
        self.warn_if_slow(uri.path(), remote, started.elapsed());
        if let Some(code) = metered_body::grpc_status(response.headers()) {
            call.end(code);
            metered_body::note_refusal(meter.as_deref(), response.headers());
            return response;
        }
        let response = match changes {
            Some(changes) => door::until_change(&self.store, changes, response),
            None => response,
        };
        response.map(|body| Body::new(MeteredResponse::new(body, call, meter)))
    }

    /// `None` for a call that the KV service traces itself.
    fn meter<B>(&self, request: &mut Request<B>) -> Option<Arc<Meter>> {
        let path = request.uri().path();
        if FastPath::from_path(path).is_some() || path == RANGE_STREAM_PATH {
            return None;
        }
        let meter = Arc::new(Meter::new(Arc::clone(&self.kv_service.log), &self.store, request));
        if is_stream(path) {
            meter.client();
            request.extensions_mut().insert(Arc::clone(&meter));
        }
        Some(meter)
    }

    async fn handle_fast<B>(
        &self,
        method: FastPath,
        request: Request<B>,
        call: Call,
    ) -> Response<Body>
    where
        B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let (kv, bytes_max) = (&*self.kv_service, self.bytes_max);
        match method {
            FastPath::Range => unary::handle(request, call, bytes_max, |r| kv.range(r)).await,
            FastPath::Put => unary::handle(request, call, bytes_max, |r| kv.put(r)).await,
            FastPath::DeleteRange => {
                unary::handle(request, call, bytes_max, |r| kv.delete_range(r)).await
            }
            FastPath::Txn => unary::handle(request, call, bytes_max, |r| kv.txn(r)).await,
        }
    }

    async fn handle_txns(&self, request: Request<Body>) -> Response<Body> {
        let (head, mut body) = request.into_parts();
        let responses = match unary::receive(&mut body, self.bytes_max).await {
            Ok(message) => txns::run(&self.kv_service, &self.metrics.rpc, &head, message).await,
            Err(status) => Err(status),
        };
        match responses {
            Ok(responses) => unary::unmetered(&responses),
            Err(status) => status.into_http(),
        }
    }

    /// Logs a slow unary request (`--warning-unary-request-duration`).
    fn warn_if_slow(&self, path: &str, remote: Option<SocketAddr>, took: Duration) {
        // The KV service logs these itself.
        if FastPath::from_path(path).is_none() && !is_stream(path) {
            self.kv_service.log.log_if_slow(path, remote, took);
        }
    }

    async fn dispatch(&self, request: Request<Body>) -> Response<Body> {
        let uri = request.uri().clone();
        let path = uri.path();
        let name = path[1.min(path.len())..].split('/').next().unwrap_or_default();
        let result = match name {
            "etcdserverpb.KV" => self.kv.clone().call(request).await,
            "etcdserverpb.Watch" => self.watch.clone().call(request).await,
            "etcdserverpb.Lease" => self.lease.clone().call(request).await,
            "etcdserverpb.Cluster" => self.cluster.clone().call(request).await,
            "etcdserverpb.Maintenance" => self.maintenance.clone().call(request).await,
            "etcdserverpb.Auth" => self.auth.clone().call(request).await,
            "v3lockpb.Lock" => self.lock.clone().call(request).await,
            "v3electionpb.Election" => self.election.clone().call(request).await,
            "grpc.health.v1.Health" => self.health.clone().call(request).await,
            "kijabi.standby.v1.Standby" => self.standby.clone().call(request).await,
            "kijabi.usage.v1.Usage" => self.usage.clone().call(request).await,
            "grpc.reflection.v1.ServerReflection" => reflection::V1.clone().call(request).await,
            "grpc.reflection.v1alpha.ServerReflection" => {
                reflection::V1_ALPHA.clone().call(request).await
            }
            unknown => return unimplemented(unknown),
        };
        let result = service::apply_body_override(result.unwrap_or_else(|never| match never {}));
        decode_error::translate(path, result)
    }
}

// === impl FastPath ===

impl FastPath {
    const ALL: [Self; 4] = [Self::Range, Self::Put, Self::DeleteRange, Self::Txn];

    fn path(self) -> &'static str {
        match self {
            Self::Range => "/etcdserverpb.KV/Range",
            Self::Put => "/etcdserverpb.KV/Put",
            Self::DeleteRange => "/etcdserverpb.KV/DeleteRange",
            Self::Txn => TXN_PATH,
        }
    }

    fn from_path(path: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|method| method.path() == path)
    }
}

fn is_stream(path: &str) -> bool {
    STREAMS.iter().any(|name| path.ends_with(name))
}

/// grpc-go's error for an unknown service.
fn unimplemented(service: &str) -> Response<Body> {
    let status = Status::new(Code::Unimplemented, format!("unknown service {service}"));
    let mut response = status.into_http();
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}
