//! One request on its way to a pod, and its answer on the way back.
//!
//! Owns: the headers that tell a pod who asked, other pods when one refuses, and connections that go
//! over to another protocol, such as WebSocket. What a client says of itself in those headers is not
//! believed.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::{Authority, Scheme};
use http::{Request, Response, StatusCode, Uri, Version};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Empty, Full};
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kijabi_common::tasks::{self, Shutdown};
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::backends::Backends;
use crate::limits::{ANSWER_MAX, CONNECT_MAX, IDLE_MAX, IDLE_TIME, TRIES_MAX};
use crate::routes::Routes;

pub(crate) type Body = BoxBody<Bytes, hyper::Error>;

/// Headers that belong to one connection, not to the request.
const OF_CONNECTIONS: [HeaderName; 6] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
];

/// The connection that a request came by.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) client: SocketAddr,
    pub(crate) port: u16,
    pub(crate) is_tls: bool,
}

/// Finds and asks the pods.
#[derive(Debug)]
pub(crate) struct Forwarder {
    routes: RwLock<Arc<Routes>>,
    backends: Backends,
    http1: Client<HttpConnector, Body>,
    http2: Client<HttpConnector, Body>,
    shutdown: Shutdown,
}

// === impl Forwarder ===

impl Forwarder {
    pub(crate) fn new(backends: Backends, shutdown: Shutdown) -> Self {
        let client = |http2_only| {
            let mut connector = HttpConnector::new();
            connector.set_nodelay(true);
            connector.set_connect_timeout(Some(CONNECT_MAX));
            Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIME)
                .pool_max_idle_per_host(IDLE_MAX)
                .http2_only(http2_only)
                .build(connector)
        };
        let routes = RwLock::default();
        Self { routes, backends, http1: client(false), http2: client(true), shutdown }
    }

    pub(crate) fn follow(&self, routes: Routes) {
        *self.routes.write() = Arc::new(routes);
    }

    /// The answer to a request.
    pub(crate) async fn answer(&self, request: Request<Incoming>, from: Origin) -> Response<Body> {
        let host = host_of(&request).unwrap_or_default();
        let routes = self.routes.read().clone();
        let Some(target) = routes.find(&host, request.uri().path()) else {
            return text(StatusCode::NOT_FOUND, "no Ingress has a rule for this\n");
        };
        let endpoints = self.backends.find(target).filter(|it| !it.addresses.is_empty());
        let Some(endpoints) = endpoints else {
            let why = format!("no pod of {} is ready\n", target.service);
            return text(StatusCode::SERVICE_UNAVAILABLE, why);
        };
        let client = if endpoints.speaks_http2 { &self.http2 } else { &self.http1 };
        let (forwarded, change) = forwarded(request, &host, from);
        // Silence counts, not how long an upload takes.
        let moved = Arc::new(Notify::new());
        let told = moved.clone();
        let tell = move |frame| {
            told.notify_one();
            frame
        };
        let forwarded = forwarded.map(|body| body.map_frame(tell).boxed());
        let mut asked = std::pin::pin!(ask(client, forwarded, &endpoints.addresses));
        let answered = loop {
            tokio::select! {
                answered = asked.as_mut() => break Some(answered),
                () = moved.notified() => {}
                () = tokio::time::sleep(ANSWER_MAX) => break None,
            }
        };
        match answered {
            Some(Ok(response)) => self.returned(response, change),
            Some(Err(error)) => {
                tracing::debug!(%error, service = %target.service, "a pod gave no answer");
                text(StatusCode::BAD_GATEWAY, "the service gave no answer\n")
            }
            None => text(StatusCode::GATEWAY_TIMEOUT, "the service did not answer in time\n"),
        }
    }

    fn returned(
        &self,
        mut response: Response<Incoming>,
        change: Option<UpgradeRequest>,
    ) -> Response<Body> {
        let is_changed = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let protocol = response.headers().get(header::UPGRADE).cloned();
        strip(response.headers_mut());
        match change.filter(|_| is_changed) {
            Some(UpgradeRequest { client, .. }) => {
                let server = hyper::upgrade::on(&mut response);
                tasks::spawn_until("ingress-stream", self.shutdown.clone(), join(client, server));
                upgrade(response.headers_mut(), protocol);
                response.map(|_| empty())
            }
            None if is_changed => {
                text(StatusCode::BAD_GATEWAY, "the service changes the protocol unasked\n")
            }
            None => response.map(|body| body.boxed()),
        }
    }
}

/// A client that wants to speak another protocol.
struct UpgradeRequest {
    client: OnUpgrade,
    protocol: HeaderValue,
}

/// Asks one pod after the other until one takes the connection. What has been sent is not repeated.
async fn ask(
    client: &Client<HttpConnector, Body>,
    request: Request<Body>,
    addresses: &[SocketAddr],
) -> Result<Response<Incoming>, hyper_util::client::legacy::Error> {
    let (parts, body) = request.into_parts();
    // Only a request without a body can be sent anew.
    let again = body.is_end_stream().then(|| parts.clone());
    let mut next = Request::from_parts(parts, body);
    let mut rest = addresses.iter().take(TRIES_MAX);
    let mut address = rest.next();
    loop {
        if let Some(address) = address {
            *next.uri_mut() = at(next.uri(), *address);
        }
        let error = match client.request(next).await {
            Err(error) if error.is_connect() => error,
            outcome => return outcome,
        };
        address = rest.next();
        match (&again, address) {
            (Some(parts), Some(_)) => next = Request::from_parts(parts.clone(), empty()),
            _ => return Err(error),
        }
    }
}

fn at(uri: &Uri, address: SocketAddr) -> Uri {
    let mut parts = uri.clone().into_parts();
    parts.scheme = Some(Scheme::HTTP);
    parts.authority = address.to_string().parse::<Authority>().ok();
    if parts.path_and_query.is_none() {
        parts.path_and_query = Some(http::uri::PathAndQuery::from_static("/"));
    }
    Uri::from_parts(parts).unwrap_or_default()
}

/// The host that a client wants, with its port if it says one.
fn host_of<B>(request: &Request<B>) -> Option<String> {
    let authority = request.uri().authority().map(Authority::as_str);
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    authority.or(header).map(str::to_owned)
}

/// The request as the pod gets it.
fn forwarded(
    mut request: Request<Incoming>,
    host: &str,
    from: Origin,
) -> (Request<Body>, Option<UpgradeRequest>) {
    let protocol = request.headers().get(header::UPGRADE).cloned();
    let protocol = protocol.filter(|_| request.version() == Version::HTTP_11);
    let change = protocol
        .map(|protocol| UpgradeRequest { client: hyper::upgrade::on(&mut request), protocol });
    let (mut parts, body) = request.into_parts();
    strip(&mut parts.headers);
    join_cookies(&mut parts.headers);
    identify(&mut parts.headers, host, from);
    if let Some(change) = &change {
        upgrade(&mut parts.headers, Some(change.protocol.clone()));
    }
    parts.version = Version::HTTP_11;
    (Request::from_parts(parts, body.boxed()), change)
}

/// Removes what is about the connection, be it named there.
fn strip(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in OF_CONNECTIONS.iter().chain(&named) {
        headers.remove(name);
    }
}

/// HTTP/2 may split what is one header in HTTP/1.1 (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let all: Vec<&[u8]> =
        headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if all.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

fn upgrade(headers: &mut HeaderMap, protocol: Option<HeaderValue>) {
    if let Some(protocol) = protocol {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }
}

/// Says who asked, in the headers that other ingress controllers use.
fn identify(headers: &mut HeaderMap, host: &str, from: Origin) {
    let client = match from.client.ip() {
        IpAddr::V6(address) => address.to_canonical(),
        address @ IpAddr::V4(_) => address,
    };
    let client = client.to_string();
    let port = from.port.to_string();
    let protocol = if from.is_tls { "https" } else { "http" };
    for (name, value) in [
        ("host", host),
        ("x-forwarded-for", &client),
        ("x-real-ip", &client),
        ("x-forwarded-host", host),
        ("x-forwarded-port", &port),
        ("x-forwarded-proto", protocol),
    ] {
        match HeaderValue::from_str(value) {
            Ok(value) => drop(headers.insert(HeaderName::from_static(name), value)),
            Err(_) => drop(headers.remove(name)),
        }
    }
}

/// Passes on what both sides say, until one of them ends.
async fn join(client: OnUpgrade, server: OnUpgrade) {
    let (Ok(client), Ok(server)) = tokio::join!(client, server) else { return };
    let (mut client, mut server) = (TokioIo::new(client), TokioIo::new(server));
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut server).await {
        tracing::debug!(%error, "a stream with a service ended");
    }
}

fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed()
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(text.into()).map_err(|never| match never {}).boxed();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}
