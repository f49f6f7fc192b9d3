//! Requests through the whole controller to servers on this machine.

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
use kijabi_common::tasks::{self, Shutdown};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::backends::Backends;
use crate::certificates::Certificates;
use crate::forward::Forwarder;
use crate::routes::Routes;
use crate::serve::{Server, local};

/// A pod that tells what it was asked, and repeats what it hears once the protocol has changed.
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
    let headers = request.headers();
    let header = |name: &str| headers.get(name).map_or("-", |it| it.to_str().unwrap()).to_owned();
    let names = ["host", "x-forwarded-for", "x-forwarded-proto", "x-secret"];
    let told = names.map(header).join(" ");
    let path = request.uri().to_string();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let text = format!("{path} {told} {}", String::from_utf8_lossy(&body));
    Ok(Response::new(Full::new(text.into())))
}

/// The controller with one Ingress for `web.example`, whose service has these endpoints.
async fn controller(endpoints: &[SocketAddr], shutdown: &Shutdown) -> SocketAddr {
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
    let ingress = json!({"metadata": {"namespace": "a"}, "spec": {"rules": [{"host": "web.example",
        "http": {"paths": [{"pathType": "Prefix", "path": "/", "backend": backend}]}}]}});
    let forwarder = Arc::new(Forwarder::new(backends, shutdown.clone()));
    forwarder.follow(Routes::new([&serde_json::from_value(ingress).unwrap()]));
    let server = Server::new(forwarder, Certificates::new().unwrap(), shutdown.clone());
    let listener = Server::listen(0).await.unwrap();
    let address = local(&listener);
    tasks::spawn("ingress", server.serve(listener, false));
    address
}

async fn ask(at: SocketAddr, request: http::request::Builder, body: &str) -> (StatusCode, String) {
    let stream = TcpStream::connect(at).await.unwrap();
    let (mut client, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    tasks::spawn("client", async move { drop(connection.await) });
    let request = request.body(Full::new(Bytes::from(body.to_owned()))).unwrap();
    let response = client.send_request(request).await.unwrap();
    let status = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test]
async fn a_request_reaches_a_pod_that_answers_and_says_who_asked() {
    let shutdown = Shutdown::new();
    // One that nobody listens at any more.
    let gone = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let address = controller(&[gone, pod().await], &shutdown).await;
    let request = |host: &str| Request::builder().uri("/a/b?c=%20d").header("host", host);
    for _ in 0..8 {
        let lying = request("web.example:8080")
            .header("x-forwarded-for", "1.2.3.4")
            .header("connection", "x-secret")
            .header("x-secret", "1");
        let (status, text) = ask(address, lying, "").await;
        assert_eq!(
            (status, text.trim()),
            (StatusCode::OK, "/a/b?c=%20d web.example:8080 127.0.0.1 http -")
        );
    }
    let (status, _) = ask(address, request("other.example"), "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    let address = controller(&[], &shutdown).await;
    let (status, text) = ask(address, request("web.example"), "").await;
    assert_eq!(
        (status, text.as_str()),
        (StatusCode::SERVICE_UNAVAILABLE, "no pod of a/web is ready\n")
    );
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
