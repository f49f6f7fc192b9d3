//! The members: connections to all of them, and which one a call goes to.
//!
//! Owns: balancing and fail-over. Must not know: what is called. A newcomer's trap: a call goes to
//! members that are connected, in turns, and is sent once. Whether it may be sent again after its
//! answer was lost is for those to say who know what it asks.

mod heard;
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
use kijabi_base::supervisor::Owner;
use kijabi_base::tasks::Shutdown;
use kijabi_server::front::Connector;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::ROLE;
use crate::limits::MEMBER_WAIT_MAX;
use link::Link;
pub(crate) use link::dialing;

/// How members are pinged (`--dial-keepalive-*`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pings {
    /// Time of silence before a ping; zero = none.
    pub(crate) interval: Duration,
    /// Time for the answer.
    pub(crate) timeout: Duration,
    /// Also while nothing is asked.
    pub(crate) while_idle: bool,
}

/// All members. Cloning shares.
#[derive(Clone)]
pub(crate) struct Upstream(Arc<Shared>);

struct Shared {
    connector: Arc<Connector>,
    pings: Pings,
    /// Whether members without a scheme have TLS.
    secure: bool,
    links: Mutex<Vec<Arc<Link>>>,
    turn: AtomicUsize,
    /// Told whenever a link is another than before.
    changed: watch::Sender<()>,
    shutdown: Shutdown,
}

// === impl Upstream ===

impl Upstream {
    /// Begins to connect to `endpoints`; those without a scheme have TLS if `secure` says so.
    pub(crate) fn new(
        connector: Connector,
        endpoints: &[String],
        secure: bool,
        pings: Pings,
        shutdown: Shutdown,
    ) -> Self {
        let upstream = Self(Arc::new(Shared {
            connector: Arc::new(connector),
            pings,
            secure,
            links: Mutex::default(),
            turn: AtomicUsize::new(0),
            changed: watch::Sender::new(()),
            shutdown,
        }));
        upstream.replace(endpoints);
        upstream
    }

    /// Goes over to other endpoints; connections to those that stay are kept.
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
            let (connector, pings) = (Arc::clone(&shared.connector), shared.pings);
            let (stop, changed) = (link.stop.clone(), shared.changed.clone());
            Owner::new(ROLE).spawn_until("member", &stop, move || {
                let (link, connector, changed) = (link.clone(), connector.clone(), changed.clone());
                async move { link.keep(&connector, pings, &changed).await }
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

    /// How many members there are.
    pub(crate) fn count(&self) -> usize {
        self.0.links.lock().len()
    }

    /// Sends a call to the next member that is connected; waits a while if there is none.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (link, mut sender) = self.pick().await?;
        let (mut head, body) = request.into_parts();
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        head.uri = link.uri(path).map_err(|error| Status::internal(error.to_string()))?;
        head.version = Version::HTTP_2;
        let response = sender.send_request(Request::from_parts(head, body)).await.map_err(lost)?;
        Ok(response.map(|body| Body::new(body.map_err(lost))))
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
                    // The proxy ends, and this with it.
                    std::future::pending::<()>().await;
                }
            }
        };
        let picked = tokio::time::timeout(MEMBER_WAIT_MAX, waiting).await;
        picked.map_err(|_| Status::unavailable(self.why_none()))
    }

    fn next_connected(&self) -> Option<(Arc<Link>, SendRequest<Body>)> {
        let links = self.0.links.lock();
        let first = self.0.turn.fetch_add(1, Ordering::Relaxed);
        let in_turns = links.iter().cycle().skip(first % links.len().max(1)).take(links.len());
        let mut connected = in_turns.filter_map(|link| Some((Arc::clone(link), link.sender()?)));
        connected.next()
    }

    /// Why no member can be asked, in the words of Go's gRPC.
    fn why_none(&self) -> String {
        let links = self.0.links.lock();
        let why = links.iter().find_map(|link| link.failure());
        let why = why.unwrap_or_else(|| "i/o timeout".to_owned());
        format!("connection error: desc = \"transport: Error while dialing: {why}\"")
    }

    /// Asks some member for a page of plain HTTP.
    pub(crate) async fn fetch(&self, path: &str) -> anyhow::Result<Response<Body>> {
        let link = {
            let links = self.0.links.lock();
            let first = self.0.turn.fetch_add(1, Ordering::Relaxed);
            links.get(first % links.len().max(1)).cloned()
        };
        let link = link.ok_or_else(|| anyhow::anyhow!("there are no members"))?;
        link.fetch(&self.0.connector, path).await
    }
}

/// What Go's gRPC says of a connection that ended before the answer did.
const LOST: &str = "error reading from server: EOF";

fn lost(error: impl Display) -> Status {
    tracing::debug!(%error, "the connection to a member was lost");
    Status::unavailable(LOST)
}

/// Whether an answer was lost with its connection, so that nobody knows what became of the call.
pub(crate) fn was_lost(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() == LOST
}

/// So that the API's generated clients can send their calls.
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
