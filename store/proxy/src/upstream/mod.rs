//! The connection pool to the members, with round-robin load balancing and failover.
//!
//! Each RPC is sent once, to a connected member. Retries are left to callers, which know whether
//! the RPC is idempotent.

mod first_byte;
mod link;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use ::http::{Request, Response, Version};
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::client::conn::http2::SendRequest;
use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::Shutdown;
use kijabi_server::front::Connector;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::ROLE;
use crate::limits::MEMBER_WAIT_MAX;
use link::Link;
pub(crate) use link::dial_error_text;

/// HTTP/2 keepalive towards the members (`--dial-keepalive-*`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct DialKeepAlive {
    /// Idle time before a ping; zero disables pings.
    pub(crate) interval: Duration,
    /// Timeout of a ping.
    pub(crate) timeout: Duration,
    /// Whether to ping without active streams.
    pub(crate) while_idle: bool,
}

/// The connections to all members. Clones share them.
#[derive(Clone)]
pub(crate) struct Upstream(Arc<Shared>);

struct Shared {
    connector: Arc<Connector>,
    keepalive: DialKeepAlive,
    /// Whether endpoints without a scheme use TLS.
    secure: bool,
    links: Mutex<Vec<Arc<Link>>>,
    round_robin: AtomicUsize,
    /// Notified whenever a link changes state.
    changed: watch::Sender<()>,
    shutdown: Shutdown,
}

// === impl Upstream ===

impl Upstream {
    /// Starts connecting to `endpoints`. Those without a scheme use TLS if `secure` is set.
    pub(crate) fn new(
        connector: Connector,
        endpoints: &[String],
        secure: bool,
        keepalive: DialKeepAlive,
        shutdown: Shutdown,
    ) -> Self {
        let upstream = Self(Arc::new(Shared {
            connector: Arc::new(connector),
            keepalive,
            secure,
            links: Mutex::default(),
            round_robin: AtomicUsize::new(0),
            changed: watch::Sender::new(()),
            shutdown,
        }));
        upstream.replace(endpoints);
        upstream
    }

    /// Replaces the endpoints, keeping the connections to those that remain.
    pub(crate) fn replace(&self, endpoints: &[String]) {
        let shared = &self.0;
        let urls: Vec<String> = endpoints.iter().map(|it| self.url(it)).collect();
        let mut links = shared.links.lock();
        links.retain(|link| {
            let stays = urls.contains(&link.url);
            if !stays {
                link.stop.trigger();
            }
            stays
        });
        for url in urls {
            if links.iter().any(|link| link.url == url) {
                continue;
            }
            tracing::info!(url, "added an endpoint");
            let link = Arc::new(Link::new(url, shared.shutdown.child()));
            links.push(Arc::clone(&link));
            let (connector, keepalive) = (Arc::clone(&shared.connector), shared.keepalive);
            let (stop, changed) = (link.stop.clone(), shared.changed.clone());
            Owner::new(ROLE).spawn_until("member", &stop, move || {
                let (link, connector, changed) = (link.clone(), connector.clone(), changed.clone());
                async move { link.reconnect_loop(&connector, keepalive, &changed).await }
            });
        }
    }

    /// The URL of an endpoint, which may be `host:port` alone.
    fn url(&self, endpoint: &str) -> String {
        let endpoint = endpoint.trim_end_matches('/');
        match endpoint.strip_prefix("unix:") {
            _ if endpoint.contains("://") => endpoint.to_owned(),
            Some(path) => format!("unix://{path}"),
            None if self.0.secure => format!("https://{endpoint}"),
            None => format!("http://{endpoint}"),
        }
    }

    /// Number of endpoints.
    pub(crate) fn count(&self) -> usize {
        self.0.links.lock().len()
    }

    /// Sends an RPC to the next connected member, waiting up to [`MEMBER_WAIT_MAX`] for one.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (link, mut sender) = self.pick().await?;
        let (mut head, body) = request.into_parts();
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        head.uri = link.uri(path).map_err(|error| Status::internal(error.to_string()))?;
        head.version = Version::HTTP_2;
        let response =
            sender.send_request(Request::from_parts(head, body)).await.map_err(connection_lost)?;
        Ok(response.map(|body| Body::new(body.map_err(connection_lost))))
    }

    async fn pick(&self) -> Result<(Arc<Link>, SendRequest<Body>), Status> {
        let mut changed = self.0.changed.subscribe();
        let waiting = async {
            loop {
                changed.borrow_and_update();
                if let Some(found) = self.next_connected() {
                    return found;
                }
                if changed.changed().await.is_err() {
                    // The proxy is shutting down and will drop this future.
                    std::future::pending::<()>().await;
                }
            }
        };
        let picked = tokio::time::timeout(MEMBER_WAIT_MAX, waiting).await;
        picked.map_err(|_| Status::unavailable(self.unavailable_message()))
    }

    fn next_connected(&self) -> Option<(Arc<Link>, SendRequest<Body>)> {
        let links = self.0.links.lock();
        let first = self.0.round_robin.fetch_add(1, Ordering::Relaxed);
        let rotated = links.iter().cycle().skip(first % links.len().max(1)).take(links.len());
        let mut connected = rotated.filter_map(|link| Some((Arc::clone(link), link.sender()?)));
        connected.next()
    }

    /// Explains why no member is available, in grpc-go's format.
    fn unavailable_message(&self) -> String {
        let links = self.0.links.lock();
        let reason = links.iter().find_map(|link| link.failure());
        let reason = reason.unwrap_or_else(|| "i/o timeout".to_owned());
        format!("connection error: desc = \"transport: Error while dialing: {reason}\"")
    }

    /// Sends an HTTP GET to the next member.
    pub(crate) async fn fetch(&self, path: &str) -> anyhow::Result<Response<Body>> {
        let link = {
            let links = self.0.links.lock();
            let first = self.0.round_robin.fetch_add(1, Ordering::Relaxed);
            links.get(first % links.len().max(1)).cloned()
        };
        let link = link.ok_or_else(|| anyhow::anyhow!("there are no members"))?;
        link.fetch(&self.0.connector, path).await
    }
}

/// grpc-go's message for a connection that closed during an RPC.
const CONNECTION_LOST: &str = "error reading from server: EOF";

fn connection_lost(error: impl Display) -> Status {
    tracing::debug!(%error, "the connection to a member was lost");
    Status::unavailable(CONNECTION_LOST)
}

/// Whether the connection broke during the RPC, which leaves its outcome unknown.
pub(crate) fn is_connection_lost(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() == CONNECTION_LOST
}

/// Lets generated gRPC clients use the pool as their channel.
impl tower::Service<Request<Body>> for Upstream {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let upstream = self.clone();
        Box::pin(async move { upstream.send(request).await })
    }
}
