//! Plain HTTP: health and metrics, of the members and of the proxy.
//!
//! Owns: etcd's paths and their answers. Must not know: sockets. A newcomer's trap: `/metrics` and
//! `/health` are about the members; what this process says of itself is below `/proxy/`.

use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderValue, Method, Response, StatusCode, header};
use kijabi_proto::etcdserverpb as pb;
use kijabi_server::front::page::{TEXT, method_not_allowed, not_found, respond};
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use crate::kv::{KvService, is_refusal};
use crate::metrics::Metrics;
use crate::upstream::Upstream;
use crate::watch::{Hub, can_watch};

/// Time for a read, and for a watch, to show that they work.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

const METRICS: &str = "text/plain; version=0.0.4";

/// The pages of one proxy. Cloning shares.
#[derive(Clone)]
pub(crate) struct Pages {
    pub(crate) members: Upstream,
    pub(crate) kv: KvService,
    pub(crate) hub: Hub,
    pub(crate) metrics: Arc<Metrics>,
}

// === impl Pages ===

impl Pages {
    pub(crate) async fn answer(&self, method: &Method, path: &str) -> Response<Body> {
        let is_health = path == "/health" || path == "/proxy/health";
        if is_health && method != Method::GET {
            return method_not_allowed();
        }
        match path {
            "/health" => health(self.read().await),
            "/proxy/health" => health(self.read_and_watch().await),
            "/metrics" => match self.members.fetch(path).await {
                Ok(page) => {
                    let mut response = Response::new(page.into_body());
                    let kind = HeaderValue::from_static(METRICS);
                    response.headers_mut().insert(header::CONTENT_TYPE, kind);
                    response
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot fetch a member's metrics");
                    respond(StatusCode::INTERNAL_SERVER_ERROR, TEXT, "Internal server error\n")
                }
            },
            "/proxy/metrics" => {
                self.metrics.watchers_coalesced.set(self.hub.coalesced() as i64);
                respond(StatusCode::OK, METRICS, self.metrics.render())
            }
            _ => not_found(),
        }
    }

    /// Whether the members answer a read; that it is not permitted is an answer.
    async fn read(&self) -> Result<(), String> {
        let message = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let metadata = MetadataMap::new();
        let reading = self.kv.read(&metadata, message);
        match tokio::time::timeout(READ_TIMEOUT, reading).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) if is_refusal(&status) => Ok(()),
            Ok(Err(status)) => Err(format!("GET ERROR:{}", status.message())),
            Err(_) => Err("GET ERROR:context deadline exceeded".into()),
        }
    }

    async fn read_and_watch(&self) -> Result<(), String> {
        self.read().await?;
        match tokio::time::timeout(WATCH_TIMEOUT, can_watch(&self.hub)).await {
            Ok(true) => Ok(()),
            _ => Err("WATCH TIMEOUT".into()),
        }
    }
}

fn health(found: Result<(), String>) -> Response<Body> {
    let (healthy, reason) = (found.is_ok(), found.err().unwrap_or_default());
    let mut body = format!(
        "{{\"health\":\"{healthy}\",\"reason\":{}}}",
        serde_json::Value::String(reason.clone())
    );
    if healthy {
        return respond(StatusCode::OK, TEXT, body);
    }
    tracing::warn!(reason, "serving /health false");
    // As Go ends what it says of an error.
    body.push('\n');
    respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, body)
}
