//! A minimal HTTP client for tests.

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::poll::TIMEOUT;

/// Where a request goes: a URL, an address, or a member in this process.
pub trait Server {
    /// Its host and port.
    fn address(&self) -> String;
}

impl Server for &str {
    fn address(&self) -> String {
        self.trim_start_matches("http://").to_owned()
    }
}

impl Server for std::net::SocketAddr {
    fn address(&self) -> String {
        self.to_string()
    }
}

#[cfg(feature = "embedded")]
impl Server for &kijabi_server::Member {
    fn address(&self) -> String {
        self.client_addrs()[0].to_string()
    }
}

/// Sends a request, and returns the response once its headers arrive.
pub async fn send(server: impl Server, request: Request<Full<Bytes>>) -> Response<Incoming> {
    let stream = TcpStream::connect(server.address()).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    let _connection = kijabi_common::tasks::spawn("test client", connection);
    tokio::time::timeout(TIMEOUT, sender.send_request(request)).await.unwrap().unwrap()
}

/// A POST of JSON.
pub fn post(path: &str, body: &Value) -> Request<Full<Bytes>> {
    Request::post(path)
        .header("host", "localhost")
        .header("content-type", "application/json")
        .body(Full::from(body.to_string()))
        .unwrap()
}

/// An empty request.
pub fn empty(method: Method, path: &str) -> Request<Full<Bytes>> {
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", "localhost")
        .body(Full::default())
        .unwrap()
}

/// Reads a whole response.
pub async fn read(response: Response<Incoming>) -> (StatusCode, HeaderMap, String) {
    let (head, body) = response.into_parts();
    let body = tokio::time::timeout(TIMEOUT, body.collect()).await.unwrap().unwrap().to_bytes();
    (head.status, head.headers, String::from_utf8(body.to_vec()).unwrap())
}

/// The status and the body of a GET.
pub async fn get(server: impl Server, path: &str) -> (u16, String) {
    let (status, _, body) = read(send(server, empty(Method::GET, path)).await).await;
    (status.as_u16(), body)
}

/// The sum of a metric over its labels, which is 0 until it is exported.
pub async fn metric(server: impl Server, name: &str) -> u64 {
    let (_, page) = get(server, "/metrics").await;
    let series = page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let values = series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.sum::<f64>() as u64
}

/// Posts JSON, and returns the response's status and JSON.
pub async fn post_json(server: impl Server, path: &str, body: &Value) -> (u16, Value) {
    let (status, _, body) = read(send(server, post(path, body)).await).await;
    (status.as_u16(), serde_json::from_str(&body).unwrap_or(Value::String(body)))
}

/// The lines of a response, as they come.
pub struct Lines {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Lines {
    /// Opens a stream.
    pub async fn open(server: impl Server, path: &str, body: &Value) -> Self {
        Self::of(send(server, post(path, body)).await)
    }

    /// Reads a response, which must be a success.
    pub fn of(response: Response<Incoming>) -> Self {
        assert_eq!(response.status(), StatusCode::OK);
        Self { body: response.into_body(), buffer: Vec::new() }
    }

    /// The next line; `None` at the end.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = tokio::time::timeout(TIMEOUT, self.body.frame()).await.unwrap()?;
            self.buffer.extend_from_slice(&frame.unwrap().into_data().unwrap());
        }
    }
}

/// Sends bytes as they are and reads until the server closes.
pub async fn raw(server: impl Server, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    // The server may close before it has read everything.
    let _ = stream.write_all(request).await;
    let mut response = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await.unwrap();
    String::from_utf8_lossy(&response).into_owned()
}
