//! The ports where load balancers ask whether this node has endpoints of a service.
//!
//! Owns: one small HTTP server for each `healthCheckNodePort`, with kube-proxy's answers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use kijabi_base::tasks::{self, Shutdown};
use kijabi_client::Key;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

use crate::limits::{HEADER_MAX, HEALTH_CONNECTIONS_MAX};

/// A service and how many endpoints of it this node has.
type Asked = (Key, usize);

/// The servers, by port.
#[derive(Debug)]
pub(super) struct Servers {
    running: BTreeMap<u16, (watch::Sender<Asked>, Shutdown)>,
    connections: Arc<Semaphore>,
    shutdown: Shutdown,
}

// === impl Servers ===

impl Servers {
    pub(super) fn new(shutdown: Shutdown) -> Self {
        let connections = Arc::new(Semaphore::new(HEALTH_CONNECTIONS_MAX));
        Self { running: BTreeMap::new(), connections, shutdown }
    }

    /// Makes exactly these ports answer.
    pub(super) async fn set(&mut self, wanted: BTreeMap<u16, Asked>) {
        self.running.retain(|port, (_, stop)| {
            let stays = wanted.contains_key(port);
            if !stays {
                stop.trigger();
            }
            stays
        });
        for (port, asked) in wanted {
            if let Some((told, _)) = self.running.get(&port) {
                told.send_replace(asked);
                continue;
            }
            let listener = match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await {
                Ok(listener) => listener,
                Err(error) => {
                    tracing::warn!(%error, port, service = %asked.0, "a health check port is not open");
                    continue;
                }
            };
            let ((told, state), stop) = (watch::channel(asked), self.shutdown.child());
            let serving = serve(listener, state, self.connections.clone(), stop.clone());
            tasks::spawn_until("health-port", stop.clone(), serving);
            self.running.insert(port, (told, stop));
        }
    }
}

async fn serve(
    listener: TcpListener,
    state: watch::Receiver<Asked>,
    connections: Arc<Semaphore>,
    stop: Shutdown,
) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Out of descriptors: others have to close theirs first.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            continue;
        };
        // Only now: a port that nobody asks at must not hold one that others need.
        let Ok(place) = connections.clone().acquire_owned().await else { return };
        let state = state.clone();
        tasks::spawn_until("health-connection", stop.clone(), async move {
            let service = hyper::service::service_fn(move |_: Request<Incoming>| {
                let answer = answer(&state.borrow());
                async move { Ok::<_, Infallible>(answer) }
            });
            // One question a connection: whoever stays would keep a place.
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new()).header_read_timeout(HEADER_MAX).keep_alive(false);
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
            drop(place);
        });
    }
}

fn answer((service, local): &Asked) -> Response<Full<Bytes>> {
    let body = serde_json::json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": local,
        "serviceProxyHealthy": true,
    });
    let code = if *local > 0 { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let response = Response::builder()
        .status(code)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header("X-Load-Balancing-Endpoint-Weight", local.to_string());
    response.body(Full::from(body.to_string())).expect("the headers are well-formed")
}
