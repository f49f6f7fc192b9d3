//! Health checks for load balancers, in kube-proxy's formats: of the proxy itself (`/healthz` and
//! `/livez`, KEP-3836), and of each Service with a `healthCheckNodePort`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use jiff::Timestamp;
use kijabi_client::Key;
use kijabi_common::clock::{self, Instant};
use kijabi_common::metrics::{self, Component};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::listen;
use kijabi_net::shares::{Shares, host};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::limits::{HEADER_MAX, HEALTH_CONNECTIONS_MAX};

/// A Service and its number of local endpoints.
type LocalEndpoints = (Key, usize);

/// The proxy is unhealthy once a change has waited this long (kube-proxy's value).
const SYNC_DELAY_MAX: Duration = Duration::from_secs(60);

/// The health of the proxy.
#[derive(Debug, Default)]
pub(super) struct Health {
    last_updated: Option<Timestamp>,
    pending_since: Option<Instant>,
    /// The node is about to be removed, so load balancers should drain it.
    pub(super) is_draining: bool,
}

impl Health {
    pub(super) fn sync_started(&mut self) {
        self.pending_since.get_or_insert_with(clock::now);
    }

    pub(super) fn sync_succeeded(&mut self) {
        (self.pending_since, self.last_updated) = (None, Some(now()));
    }

    fn is_healthy(&self) -> bool {
        self.pending_since.is_none_or(|since| since.elapsed() < SYNC_DELAY_MAX)
    }

    fn answer(&self, path: &str) -> Response<Full<Bytes>> {
        let mut body = serde_json::json!({
            "lastUpdated": self.last_updated.unwrap_or_default().to_string(),
            "currentTime": now().to_string(),
            "healthy": self.is_healthy(),
        });
        match path {
            "/livez" => json_response(self.is_healthy(), &body),
            "/healthz" => {
                body["nodeEligible"] = (!self.is_draining).into();
                json_response(self.is_healthy() && !self.is_draining, &body)
            }
            _ => not_found(),
        }
    }
}

/// The servers, by port.
#[derive(Debug)]
pub(super) struct Servers {
    pub(super) health: Arc<Mutex<Health>>,
    running: BTreeMap<u16, (watch::Sender<LocalEndpoints>, Shutdown)>,
    /// Ports that could not be opened yet.
    pending: BTreeMap<u16, LocalEndpoints>,
    /// Those of the services' ports.
    connections: Arc<Shares<IpAddr>>,
    /// Where they listen.
    any: IpAddr,
    shutdown: Shutdown,
}

// === impl Servers ===

impl Servers {
    pub(super) fn new(any: IpAddr, shutdown: Shutdown) -> Self {
        let connections = Shares::new(HEALTH_CONNECTIONS_MAX);
        let (running, pending) = Default::default();
        Self { health: Arc::default(), running, pending, connections, any, shutdown }
    }

    /// Serves the proxy's own health. If the port is taken, Services work all the same.
    pub(super) async fn serve_health(&self, port: u16) {
        match listen::tcp((self.any, port).into()).await {
            Ok(listener) => {
                let health = self.health.clone();
                let answer = move |path: &str| health.lock().answer(path);
                let connections = Shares::new(HEALTH_CONNECTIONS_MAX);
                let serving = serve(listener, answer, connections, self.shutdown.clone());
                tasks::spawn_until("proxy-health", self.shutdown.clone(), serving);
            }
            Err(error) => tracing::warn!(%error, port, "cannot serve the proxy's health"),
        }
    }

    /// Serves the metrics of the proxy and the DNS server, if the port is free.
    pub(super) async fn serve_metrics(&self, address: SocketAddr) {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                let (connections, stop) =
                    (Shares::new(HEALTH_CONNECTIONS_MAX), self.shutdown.clone());
                let serving = serve(listener, answer_metrics, connections, stop.clone());
                tasks::spawn_until("proxy-metrics", stop, serving);
            }
            Err(error) => tracing::warn!(%error, %address, "cannot serve the proxy's metrics"),
        }
    }

    /// Changes what these ports answer, and closes those without a service.
    pub(super) async fn update(&mut self, changes: Vec<(u16, Option<LocalEndpoints>)>) {
        for (port, asked) in changes {
            match (asked, self.running.get(&port)) {
                (Some(asked), Some((sink, _))) => drop(sink.send_replace(asked)),
                (Some(asked), None) => drop(self.pending.insert(port, asked)),
                (None, Some((_, stop))) => {
                    stop.trigger();
                    self.running.remove(&port);
                }
                (None, None) => drop(self.pending.remove(&port)),
            }
        }
        for (port, asked) in std::mem::take(&mut self.pending) {
            let listener = match listen::tcp((self.any, port).into()).await {
                Ok(listener) => listener,
                Err(error) => {
                    tracing::warn!(%error, port, service = %asked.0, "cannot listen on a health check node port");
                    self.pending.insert(port, asked);
                    continue;
                }
            };
            let ((sink, state), stop) = (watch::channel(asked), self.shutdown.child());
            let health = self.health.clone();
            let answer = move |_: &str| answer(&state.borrow(), health.lock().is_healthy());
            let serving = serve(listener, answer, self.connections.clone(), stop.clone());
            tasks::spawn_until("health-port", stop.clone(), serving);
            self.running.insert(port, (sink, stop));
        }
    }
}

async fn serve(
    listener: TcpListener,
    answer: impl Fn(&str) -> Response<Full<Bytes>> + Clone + Send + Sync + 'static,
    connections: Arc<Shares<IpAddr>>,
    stop: Shutdown,
) {
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            // Out of file descriptors: wait for connections to close.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let Some(place) = connections.take(host(client.ip())) else { continue };
        let answer = answer.clone();
        tasks::spawn_isolated("health-connection", stop.clone(), async move {
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                let answer = answer(request.uri().path());
                async move { Ok::<_, Infallible>(answer) }
            });
            // No keep-alive, or an idle client would hold a connection slot.
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new()).header_read_timeout(HEADER_MAX).keep_alive(false);
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
            drop(place);
        });
    }
}

fn answer((service, local): &LocalEndpoints, is_healthy: bool) -> Response<Full<Bytes>> {
    let body = serde_json::json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": local,
        "serviceProxyHealthy": is_healthy,
    });
    let mut response = json_response(*local > 0 && is_healthy, &body);
    response.headers_mut().insert("x-load-balancing-endpoint-weight", (*local).into());
    response
}

fn answer_metrics(path: &str) -> Response<Full<Bytes>> {
    if path != "/metrics" {
        return not_found();
    }
    let response = Response::builder().header(header::CONTENT_TYPE, prometheus::TEXT_FORMAT);
    let text = metrics::text(&Component::Proxy.gather());
    response.body(Full::from(text)).expect("the header is well-formed")
}

fn not_found() -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from("404 page not found\n"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

fn json_response(is_ok: bool, body: &serde_json::Value) -> Response<Full<Bytes>> {
    let code = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let response = Response::builder()
        .status(code)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    response.body(Full::from(body.to_string())).expect("the headers are well-formed")
}

fn now() -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(kijabi_common::clock::wall_ms() as i64).unwrap_or_default()
}
