//! Requests through the whole controller to servers on this machine.

mod class;
mod faults;
mod framing;
mod haproxy;
mod proxies;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::IngressClass;
use kijabi_client::{Cache, Key};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_harness::web;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::backends::Backends;
use crate::certificates::Certificates;
use crate::claims::Claims;
use crate::class::ClassSettings;
use crate::forward::Forwarder;
use crate::metrics::Meter;
use crate::routes::Routes;
use crate::serve::{Server, local};
use crate::site::Compiled;

pub(crate) fn compiled(ingress: Value, secrets: &Cache<Secret>) -> Arc<Compiled> {
    let ingress = Arc::new(serde_json::from_value(ingress).unwrap());
    Arc::new(Compiled::new(ingress, secrets, Meter::new(Key::new("a", "test")), Arc::default()))
}

/// The routes of a controller that has just started, with a class that has no settings.
pub(crate) fn routes_of(all: &[Arc<Compiled>]) -> Routes {
    Routes::new(all, &Claims::default().next(all, None), Arc::default())
}

fn class_with(annotations: Value) -> Arc<IngressClass> {
    serde_json::from_value(json!({"metadata": {"name": "kijabi", "annotations": annotations}}))
        .unwrap()
}

/// A backend that describes the request it got, and echoes after an upgrade.
async fn pod() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tasks::spawn("pod", async move {
        while let Ok((stream, _)) = listener.accept().await {
            let serving = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service_fn(echo))
                .with_upgrades();
            tasks::spawn("pod-connection", async move { drop(serving.await) });
        }
    });
    address
}

async fn echo(mut request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    if request.headers().contains_key(header::UPGRADE) {
        let stream = hyper::upgrade::on(&mut request);
        tasks::spawn("pod-stream", async move {
            let mut stream = TokioIo::new(stream.await.unwrap());
            let mut word = [0; 5];
            stream.read_exact(&mut word).await.unwrap();
            stream.write_all(&word).await.unwrap();
        });
        let response = Response::builder()
            .status(StatusCode::SWITCHING_PROTOCOLS)
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, "websocket");
        return Ok(response.body(Full::default()).unwrap());
    }
    if request.uri().path() == "/never" {
        std::future::pending::<()>().await;
    }
    let headers = request.headers();
    let header = |name: &str| headers.get(name).map_or("-", |it| it.to_str().unwrap()).to_owned();
    if request.uri().path() == "/front" {
        let told = ["x-forwarded-host", "x-forwarded-port"].map(header).join(" ");
        return Ok(Response::new(Full::new(told.into())));
    }
    let names =
        ["host", "x-forwarded-for", "x-forwarded-proto", "x-secret", "x_real_ip", "forwarded"];
    let told = names.map(header).join(" ");
    let path = request.uri().to_string();
    let body = request.into_body().collect().await.unwrap_or_default().to_bytes();
    let text = format!("{path} {told} {}", String::from_utf8_lossy(&body));
    Ok(Response::new(Full::new(text.into())))
}

/// The controller with one Ingress for `web.example`, whose service has these endpoints.
async fn controller(endpoints: &[SocketAddr], shutdown: &Shutdown) -> SocketAddr {
    annotated(endpoints, "/", &[], shutdown).await
}

/// The same with a path and with ingress-nginx's annotations.
async fn annotated(
    endpoints: &[SocketAddr],
    path: &str,
    annotations: &[(&str, &str)],
    shutdown: &Shutdown,
) -> SocketAddr {
    of_class(endpoints, path, annotations, &class_with(json!({})), shutdown).await
}

/// The same with the settings of a class.
async fn of_class(
    endpoints: &[SocketAddr],
    path: &str,
    annotations: &[(&str, &str)],
    class: &Arc<IngressClass>,
    shutdown: &Shutdown,
) -> SocketAddr {
    let backends = Backends::new();
    let service =
        json!({"metadata": {"namespace": "a", "name": "web"}, "spec": {"ports": [{"port": 80}]}});
    backends.services.upsert(serde_json::from_value(service).unwrap());
    for (index, address) in endpoints.iter().enumerate() {
        let labels = json!({"kubernetes.io/service-name": "web"});
        let slice = json!({"metadata": {"namespace": "a", "name": index.to_string(), "labels": labels},
            "addressType": "IPv4", "ports": [{"port": address.port()}],
            "endpoints": [{"addresses": [address.ip().to_string()]}]});
        backends.slices.upsert(serde_json::from_value(slice).unwrap());
    }
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let annotations: serde_json::Map<String, Value> = annotations
        .iter()
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), json!(value)))
        .collect();
    let ingress = json!({"metadata": {"namespace": "a", "name": "site", "annotations": annotations},
        "spec": {"rules": [{"host": "web.example",
        "http": {"paths": [{"pathType": "Prefix", "path": path, "backend": backend}]}}]}});
    let secrets = Cache::<Secret>::new(&[]);
    let users = k8s_openapi::ByteString("u:$apr1$.FypoWK5$uvZJUAruhF4kI7LcMrR/G.\r\n".into());
    let users = json!({"metadata": {"namespace": "a", "name": "users"}, "data": {"auth": users}});
    secrets.upsert(serde_json::from_value(users).unwrap());
    let certificates = Certificates::new().unwrap();
    let forwarder = Arc::new(Forwarder::new(backends, certificates.clone(), 443, shutdown.clone()));
    let class = Arc::new(ClassSettings::read(std::slice::from_ref(class)));
    let (ingress, meter) =
        (serde_json::from_value(ingress).unwrap(), Meter::new(Key::new("a", "test")));
    let all = [Arc::new(Compiled::new(ingress, &secrets, meter, class.clone()))];
    forwarder.follow(Routes::new(&all, &Claims::default().next(&all, None), class));
    let server = Server::new(forwarder, certificates, shutdown.clone());
    let listener = Server::listen(0).await.unwrap();
    let address = local(&listener);
    tasks::spawn("ingress", server.serve(listener, false));
    address
}

async fn ask(at: SocketAddr, request: http::request::Builder, body: &str) -> (StatusCode, String) {
    let request = request.body(Full::new(Bytes::from(body.to_owned()))).unwrap();
    let (status, headers, body) = web::read(web::send(at, request).await).await;
    assert_eq!(headers[header::SERVER], "kijabi");
    (status, headers.get(header::LOCATION).map_or(body, |it| it.to_str().unwrap().to_owned()))
}

#[tokio::test]
async fn a_request_reaches_a_live_pod_with_forwarded_headers() {
    let shutdown = Shutdown::new();
    // One that nobody listens at.
    let gone = ([127, 0, 0, 1], kijabi_harness::ports::free_port()).into();
    let address = controller(&[gone, pod().await], &shutdown).await;
    let request = |host: &str| Request::builder().uri("/a/b?c=%20d").header("host", host);
    for _ in 0..8 {
        let lying = request("web.example:8080")
            .header("x-forwarded-for", "1.2.3.4")
            .header("x_real_ip", "1.2.3.4")
            .header("forwarded", "for=1.2.3.4")
            .header("connection", "x-secret")
            .header("x-secret", "1");
        let (status, text) = ask(address, lying, "").await;
        let wanted = "/a/b?c=%20d web.example:8080 127.0.0.1 http - - \
                      for=127.0.0.1;host=\"web.example:8080\";proto=http";
        assert_eq!((status, text.trim()), (StatusCode::OK, wanted));
    }
    let (status, _) = ask(address, request("other.example"), "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    for (endpoints, code, cause) in [
        (vec![], 503, "the Service a/web has no endpoints for port 80"),
        (vec![gone], 502, "cannot connect to a/web: Connection refused"),
    ] {
        let address = controller(&endpoints, &shutdown).await;
        let (status, text) = ask(address, request("web.example"), "").await;
        assert!(status == code && text.starts_with(cause), "{status} {text}");
    }
    shutdown.trigger();
}

#[tokio::test]
async fn another_protocol_passes() {
    let shutdown = Shutdown::new();
    let address = controller(&[pod().await], &shutdown).await;
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut client, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    tasks::spawn("client", async move { drop(connection.with_upgrades().await) });
    let request = Request::builder()
        .uri("/")
        .header("host", "web.example")
        .header("connection", "Upgrade")
        .header("upgrade", "websocket");
    let response = client.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(response.headers()[header::UPGRADE], "websocket");
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    stream.write_all(b"hello").await.unwrap();
    let mut word = [0; 5];
    stream.read_exact(&mut word).await.unwrap();
    assert_eq!(&word, b"hello");
    shutdown.trigger();
}

fn get(uri: &str) -> http::request::Builder {
    Request::builder().uri(uri).header("host", "web.example")
}

#[tokio::test]
async fn access_rules_are_enforced() {
    const RIGHT: &str = "Basic dTpvcGVuIHNlc2FtZQ==";
    const WRONG: &str = "Basic dTpvcGVu";
    let (shutdown, pods) = (Shutdown::new(), [pod().await]);
    let (basic, users) = (("auth-type", "basic"), ("auth-secret", "users"));
    let (near, far) =
        (("allowlist-source-range", "127.0.0.0/8"), ("whitelist-source-range", "192.0.2.1"));
    let any = ("satisfy", "any");
    // The codes without a password, with the right one, and then with a wrong one.
    for (annotations, codes) in [
        (vec![near], [200, 200, 200]),
        (vec![far], [403, 403, 403]),
        (vec![near, ("denylist-source-range", "127.0.0.1")], [403, 403, 403]),
        (vec![basic, users], [401, 200, 401]),
        (vec![basic, users, far], [403, 403, 403]),
        (vec![basic, users, any], [401, 200, 401]),
        (vec![basic, users, far, any], [401, 200, 401]),
        (vec![basic, users, near, any], [200, 200, 200]),
        (vec![basic, ("auth-secret", "missing")], [503, 503, 503]),
        (vec![basic, ("auth-secret", "b/users")], [503, 503, 503]),
        (vec![("auth-url", "ftp://auth.example/")], [503, 503, 503]),
    ] {
        let address = annotated(&pods, "/", &annotations, &shutdown).await;
        for (password, code) in ["", RIGHT, WRONG].into_iter().zip(codes) {
            let request = get("/").header("authorization", password);
            let (status, _) =
                ask(address, request.header("x-forwarded-for", "192.0.2.1"), "").await;
            assert_eq!(status, code, "{annotations:?} {password}");
        }
    }
    shutdown.trigger();
}

#[tokio::test]
async fn annotations_change_the_request_or_answer_it() {
    let (shutdown, pods) = (Shutdown::new(), [pod().await]);
    let moved = ("permanent-redirect", "https://new.example$request_uri");
    for (path, annotation, uri, code, start) in [
        ("/app(/|$)(.*)", ("rewrite-target", "/$2"), "/APP/a%20b?c", 200, "/a%20b?c web"),
        ("/", ("rewrite-target", "/"), "/a/b", 200, "/a/b web"),
        ("/app(.*)", ("rewrite-target", "/in/$1"), "/app../x", 400, "the rewritten path"),
        ("/", ("upstream-vhost", "inner"), "/a/../b", 200, "/b inner"),
        ("/", ("force-ssl-redirect", "true"), "/a?b", 308, "https://web.example/a?b"),
        ("/", ("ssl-redirect", "true"), "/no-certificate", 200, "/no-certificate"),
        ("/", ("app-root", "/ui"), "/", 302, "http://web.example/ui"),
        ("/", moved, "/a?b", 301, "https://new.example/a?b"),
        ("/", ("proxy-read-timeout", "1"), "/never", 504, "a/web did not answer within 1 s"),
        ("/", ("backend-protocol", "HTTPS"), "/", 502, "cannot connect to a/web"),
    ] {
        let address = annotated(&pods, path, &[annotation], &shutdown).await;
        let (status, text) = ask(address, get(uri), "").await;
        assert!(status == code && text.starts_with(start), "{annotation:?}: {status} {text}");
    }
    shutdown.trigger();
}

#[tokio::test]
async fn a_body_is_limited_with_and_without_a_length() {
    let shutdown = Shutdown::new();
    let address = annotated(&[pod().await], "/", &[("proxy-body-size", "4")], &shutdown).await;
    for (body, code) in [("1234", 200), ("12345", 413)] {
        for request in [get("/"), get("/").header("transfer-encoding", "chunked")] {
            assert_eq!(ask(address, request.method("POST"), body).await.0, code, "{body}");
        }
    }
    shutdown.trigger();
}

#[tokio::test]
async fn an_upgrade_to_http2_is_not_passed_on() {
    let shutdown = Shutdown::new();
    let address = controller(&[pod().await], &shutdown).await;
    let request = get("/").header("connection", "upgrade").header("upgrade", "h2c");
    assert_eq!(ask(address, request, "").await.0, StatusCode::OK);
    shutdown.trigger();
}
