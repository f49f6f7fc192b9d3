//! The kubelet API: container logs, streaming, pods, statistics and health.
//!
//! The TLS handshake accepts clients without a certificate, so that they get a readable 401. A
//! certificate from another CA fails the handshake.
// Differs from Kubernetes: connections and streams are bounded, with a share for each source and namespace.

mod admin;
mod auth;
mod introspection;
mod resource_usage;
mod rotation;
mod slots;
mod streams;
mod tls;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use k8s_openapi::api::authentication::v1::UserInfo;
use k8s_openapi::api::core::v1::Pod;
use kijabi_common::tasks::Shutdown;
use kijabi_net::conversation::Heard;
use kijabi_net::head;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

pub use self::admin::AdminHandler;
use self::auth::Auth;
pub(crate) use self::rotation::rotate_logs;
use self::slots::{Connection, Slots};
use crate::ephemeral::ephemeral_containers;
use crate::limits::{HANDSHAKE_MAX, HEADER_MAX};
use crate::log_file::{self, LogOptions};
use crate::pod::Shared;
use crate::pod_spec::{app_containers, init_containers};
use crate::runtime::{Container, Observed, RunState};
use crate::{Error, ServerConfig, components, time};

/// Log chunks that are buffered per client.
const LOG_CHUNKS_MAX: usize = 64;
/// How long a followed log believes the pod's status that its container runs. Many followers would
/// overload the runtime if each kept asking it, but the status lags while the pod's worker is busy.
const STATUS_TRUSTED_FOR: std::time::Duration = std::time::Duration::from_secs(30);

type Body = BoxBody<Bytes, Infallible>;

/// A server that listens but does not serve yet: its port goes into the Node first.
pub(crate) struct Bound {
    listener: TcpListener,
    acceptor: tokio_rustls::TlsAcceptor,
    address: SocketAddr,
    api: kube::Client,
    admin: Option<AdminHandler>,
}

impl Bound {
    /// Reads the certificates and starts to listen. The API server behind `api` authenticates
    /// tokens and authorizes requests.
    pub(crate) async fn bind(
        config: &ServerConfig,
        api: kube::Client,
        admin: Option<AdminHandler>,
    ) -> Result<Self, Error> {
        let acceptor = tls::acceptor(config)?;
        let failed = |error: std::io::Error| Error::Server(format!("{}: {error}", config.bind));
        let listener = kijabi_net::listen::tcp(config.bind).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        Ok(Self { listener, acceptor, address, api, admin })
    }

    /// Where it listens.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown`.
    pub(crate) async fn serve(self, shared: Arc<Shared>, shutdown: Shutdown) {
        let auth = Arc::new(Auth::new(self.api, shared.node.name.clone()));
        let slots = Slots::new();
        loop {
            let accepted = tokio::select! {
                () = shutdown.wait() => return,
                accepted = self.listener.accept() => accepted,
            };
            let Ok((stream, peer)) = accepted else {
                // Probably out of file descriptors: wait for connections to close.
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                continue;
            };
            // Without keepalive, a dead peer would hold its slot forever.
            let _ = set_socket_keepalive(&stream, true);
            let _ = set_tcp_keepidle(&stream, HEADER_MAX);
            let (acceptor, shared, auth) = (self.acceptor.clone(), shared.clone(), auth.clone());
            let connection = slots.accept(peer.ip().to_canonical());
            let (evicted, admin) = (connection.evicted.clone(), self.admin.clone());
            let serving = async move {
                let handshake = tokio::time::timeout(HANDSHAKE_MAX, acceptor.accept(stream)).await;
                let Ok(Ok(stream)) = handshake else { return };
                let client = tls::client(stream.get_ref().1);
                serve_connection(stream, move |request| {
                    let (shared, auth, client) = (shared.clone(), auth.clone(), client.clone());
                    let (connection, admin) = (connection.clone(), admin.clone());
                    async move { admit(&shared, &auth, admin, client, &connection, request).await }
                })
                .await;
            };
            kijabi_common::tasks::spawn_isolated("node-server", shutdown.clone(), async move {
                evicted.run_until_cancelled(serving).await;
            });
        }
    }
}

/// Answers a connection's requests until it ends, or sends none for too long.
async fn serve_connection<S, F, A>(stream: S, answer: F)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Fn(Request<Incoming>) -> A,
    A: Future<Output = Response<Body>> + Send + 'static,
{
    let heard = Heard::new();
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        heard.mark();
        let method = request.method().clone();
        let answered = answer(request);
        async move { Ok::<_, Infallible>(head::response_to(&method, answered.await)) }
    });
    let mut builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(HEADER_MAX)
        .keep_alive_timeout(HEADER_MAX);
    tokio::select! {
        // Connection errors concern only the client.
        _ = builder.serve_connection_with_upgrades(TokioIo::new(stream), service) => {}
        () = heard.silent_for(HEADER_MAX) => {}
    }
}

/// Answers a request that is authorized and for which there is room.
async fn admit(
    shared: &Arc<Shared>,
    auth: &Auth,
    admin: Option<AdminHandler>,
    client: Option<UserInfo>,
    connection: &Connection,
    mut request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let parts: Vec<&str> = path.trim_start_matches('/').trim_end_matches('/').split('/').collect();
    let endpoint = parts.first().copied().unwrap_or_default();
    if let Err((status, message)) =
        auth.check(client.clone(), request.headers(), request.method(), endpoint).await
    {
        return text(status, message);
    }
    if !connection.authorize() {
        return text(StatusCode::TOO_MANY_REQUESTS, "too many connections from this address");
    }
    if let Some(handler) = admin.filter(|_| endpoint == "kijabi") {
        return admin::answer(&handler, client, request).await;
    }
    let ["containerLogs" | "exec" | "attach" | "portForward", namespace, ..] = parts.as_slice()
    else {
        return answer(shared, &parts, request).await;
    };
    let Some(slot) = connection.stream(namespace).map(Arc::new) else {
        let message =
            format!("too many open logs and streams of namespace {namespace:?} on this node");
        return text(StatusCode::TOO_MANY_REQUESTS, message);
    };
    // It is held by the body of a log, or by the relay of an upgraded connection.
    request.extensions_mut().insert(slot.clone());
    let holding = move |frame: Frame<Bytes>| {
        let _held = &slot;
        frame
    };
    answer(shared, &parts, request).await.map(|body| body.map_frame(holding).boxed())
}

async fn answer(
    shared: &Arc<Shared>,
    parts: &[&str],
    request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let endpoint = parts.first().copied().unwrap_or_default();
    match (request.method(), parts) {
        (&Method::GET, ["healthz"]) => text(StatusCode::OK, "ok"),
        (&Method::GET, ["pods"]) => introspection::pods(shared),
        (&Method::GET, ["runningpods"]) => introspection::running_pods(shared).await,
        (&Method::GET, ["configz"]) => introspection::configuration(shared),
        (&Method::GET, ["metrics"]) => introspection::metrics(shared).await,
        (&Method::GET, ["metrics", "slis"]) => introspection::slis(),
        (&Method::GET, ["metrics", "probes"]) => introspection::probes(shared),
        (&Method::GET, ["containerLogs", namespace, pod, container]) => {
            let query = request.uri().query().unwrap_or_default();
            container_logs(shared, namespace, pod, container, query).await
        }
        (&Method::GET | &Method::POST, ["exec" | "attach", namespace, pod, container]) => {
            streams::process(shared, endpoint, [namespace, pod, container], request).await
        }
        (&Method::GET | &Method::POST, ["portForward", namespace, pod]) => {
            streams::ports(shared, namespace, pod, request).await
        }
        (&Method::GET, ["stats", "summary"] | ["metrics", "resource" | "cadvisor"]) => {
            resource_usage::answer(shared, &path, request.uri().query().unwrap_or_default()).await
        }
        (
            method,
            ["healthz" | "pods" | "runningpods" | "containerLogs" | "stats" | "metrics", ..],
        ) if method != Method::GET => {
            text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed")
        }
        _ => text(StatusCode::NOT_FOUND, "404 page not found"),
    }
}

fn text(status: StatusCode, message: impl Into<String>) -> Response<Body> {
    let mut message = message.into();
    if status != StatusCode::OK && !message.ends_with('\n') {
        message.push('\n');
    }
    let mut response = Response::new(Full::new(Bytes::from(message)).boxed());
    *response.status_mut() = status;
    let plain = http::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(http::header::CONTENT_TYPE, plain);
    response
}

async fn container_logs(
    shared: &Arc<Shared>,
    namespace: &str,
    pod: &str,
    container: &str,
    query: &str,
) -> Response<Body> {
    let options = match LogOptions::parse(query, time::now()) {
        Ok(options) => options,
        Err(message) => return text(StatusCode::UNPROCESSABLE_ENTITY, message),
    };
    let Some(volumes) = &shared.volumes else {
        return text(StatusCode::NOT_IMPLEMENTED, "a simulated node has no logs");
    };
    let Some(known) = shared.known.find(namespace, pod) else {
        if component_pod(shared, namespace, pod).is_some_and(|it| has_container(&it, container)) {
            return component_log(shared, namespace, pod, container, options);
        }
        return text(StatusCode::NOT_FOUND, format!("pod \"{pod}_{namespace}\" does not exist"));
    };
    let uid = known.metadata.uid.clone().unwrap_or_default();
    if !has_container(&known, container) {
        let message = format!("container \"{container}\" not found in pod \"{pod}_{namespace}\"");
        return text(StatusCode::NOT_FOUND, message);
    }
    let observed = match shared.runtime.observe(&uid).await {
        Ok(observed) => observed,
        Err(error) => return text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    let run = pick_run(&known, &observed, container, options.previous);
    let Some(run) = run else {
        let message = if options.previous {
            format!("previous terminated container \"{container}\" in pod \"{pod}\" not found")
        } else {
            let reason = waiting_reason(&known, container);
            format!("container \"{container}\" in pod \"{pod}\" is waiting to start: {reason}")
        };
        return text(StatusCode::BAD_REQUEST, message);
    };
    let folder = volumes.log_folder(namespace, pod, &uid);
    let path = folder.join(container).join(format!("{}.log", run.attempt));
    let (shared, id) = (shared.clone(), run.id.clone());
    let (namespace, pod) = (namespace.to_owned(), pod.to_owned());
    let mut asked = kijabi_common::clock::now();
    stream_log(path, options, move || {
        let runs = asked.elapsed() < STATUS_TRUSTED_FOR
            && shared.known.find(&namespace, &pod).is_some_and(|it| is_shown_running(&it, &id));
        if !runs {
            asked = kijabi_common::clock::now();
        }
        let (shared, uid, id) = (shared.clone(), uid.clone(), id.clone());
        async move {
            if runs {
                return false;
            }
            let observed = shared.runtime.observe(&uid).await.unwrap_or_default();
            !observed.containers.iter().any(|it| it.id == id && it.state == RunState::Running)
        }
    })
}

fn is_shown_running(pod: &Pod, id: &str) -> bool {
    let mut statuses = pod.status.iter().flat_map(|it| {
        let all = it.container_statuses.iter().chain(&it.init_container_statuses);
        all.chain(&it.ephemeral_container_statuses).flatten()
    });
    statuses.any(|it| {
        it.container_id.as_deref().is_some_and(|own| own.ends_with(id))
            && it.state.as_ref().is_some_and(|state| state.running.is_some())
    })
}

/// The pod of this name, if it has no worker and stands for a part of this process.
fn component_pod(shared: &Shared, namespace: &str, pod: &str) -> Option<Arc<Pod>> {
    let mirror =
        || shared.known.mirrors.find(namespace, pod).filter(|_| namespace == "kube-system");
    shared.known.addons.find(namespace, pod).or_else(mirror)
}

fn component_log(
    shared: &Arc<Shared>,
    namespace: &str,
    pod: &str,
    component: &str,
    options: LogOptions,
) -> Response<Body> {
    let previous = options.previous;
    let path = components::log_path(&shared.host.data_dir, component, previous);
    if !path.exists() {
        let message = if previous {
            format!("previous terminated container \"{component}\" in pod \"{pod}\" not found")
        } else {
            format!("{component} has no log of its own: see that of kijabi on {}", shared.node.name)
        };
        return text(StatusCode::BAD_REQUEST, message);
    }
    let (shared, namespace, pod) = (shared.clone(), namespace.to_owned(), pod.to_owned());
    stream_log(path, options, move || {
        std::future::ready(previous || component_pod(&shared, &namespace, &pod).is_none())
    })
}

fn has_container(pod: &Pod, container: &str) -> bool {
    let ephemeral = ephemeral_containers(pod);
    let mut containers = app_containers(pod).iter().chain(init_containers(pod)).chain(&ephemeral);
    containers.any(|it| it.name == container)
}

/// The run of a container whose log is wanted.
fn pick_run<'a>(
    pod: &Pod,
    observed: &'a Observed,
    container: &'a str,
    previous: bool,
) -> Option<&'a Container> {
    let mut runs = observed.all(container);
    let newest = runs.next()?;
    if !previous {
        return (newest.state != RunState::Created).then_some(newest);
    }
    // Of a container that waits to be restarted the last run is already the previous one.
    let waits = newest.state == RunState::Exited && is_waiting(pod, container);
    if waits { Some(newest) } else { runs.find(|it| it.state == RunState::Exited) }
}

/// `ended` says when a followed log will not grow any more.
fn stream_log<E: Future<Output = bool> + Send>(
    path: std::path::PathBuf,
    options: LogOptions,
    ended: impl FnMut() -> E + Send + 'static,
) -> Response<Body> {
    let (sender, pieces) = mpsc::channel(LOG_CHUNKS_MAX);
    kijabi_common::tasks::spawn("log-reader", async move {
        if let Err(error) = log_file::read(path.clone(), options, sender, ended).await {
            tracing::debug!(path = %path.display(), %error, "a log could not be read");
        }
    });
    let frames = ReceiverStream::new(pieces).map(|bytes| Ok(Frame::data(bytes)));
    let mut response = Response::new(StreamBody::new(frames).boxed());
    let plain = http::HeaderValue::from_static("text/plain");
    response.headers_mut().insert(http::header::CONTENT_TYPE, plain);
    response
}

fn waiting_reason(pod: &Pod, container: &str) -> String {
    let status = pod.status.as_ref();
    let statuses = status.into_iter().flat_map(|it| {
        let all = it.container_statuses.iter().chain(&it.init_container_statuses);
        all.chain(&it.ephemeral_container_statuses).flatten()
    });
    statuses
        .filter(|it| it.name == container)
        .find_map(|it| it.state.as_ref()?.waiting.as_ref()?.reason.clone())
        .unwrap_or_else(|| "ContainerCreating".to_owned())
}

fn is_waiting(pod: &Pod, container: &str) -> bool {
    let status = pod.status.as_ref();
    let mut statuses = status.into_iter().flat_map(|it| it.container_statuses.iter().flatten());
    statuses.any(|it| {
        it.name == container && it.state.as_ref().is_some_and(|state| state.waiting.is_some())
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_request_times_out() {
        let (mut client, server) = tokio::io::duplex(64);
        let serving = serve_connection(server, |_request| async { text(StatusCode::OK, "ok") });
        let mut got = Vec::new();
        let (read, ()) = tokio::join!(client.read_to_end(&mut got), serving);
        assert_eq!(read.unwrap(), 0);
    }
}
