//! The controller behind a proxy. Each party has its own loopback address.

use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use super::{Shutdown, class_with, of_class, pod};

pub(super) const PROXY: &str = "127.0.0.2";
pub(super) const STRANGER: &str = "127.0.0.3";
pub(super) const HEADERS_FROM: &str = "kijabi.io/forwarded-headers-from";
pub(super) const PROTOCOL_FROM: &str = "kijabi.io/proxy-protocol-from";
pub(super) const FORGED: &str = "X-Forwarded-For: 192.0.2.66\r\nX-Forwarded-Proto: https\r\n";
const VERSION_1: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 80\r\n";
const VERSION_2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// The controller with these annotations on its class and on its Ingress.
pub(super) async fn start(class: Value, own: &[(&str, &str)], shutdown: &Shutdown) -> SocketAddr {
    of_class(&[pod().await], "/", own, &class_with(class), shutdown).await
}

async fn connect(from: &str, to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from.parse::<IpAddr>().unwrap(), 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

/// The client and scheme that the backend is told, or else the status code with its explanation.
async fn told(mut stream: TcpStream, preface: &[u8], headers: &str) -> String {
    let head =
        format!("GET /a HTTP/1.1\r\nHost: web.example\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(&[preface, head.as_bytes()].concat()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let location = head.lines().find_map(|it| it.strip_prefix("location: "));
    match head.split(' ').nth(1).unwrap() {
        "200" => body.split(' ').skip(2).take(2).collect::<Vec<_>>().join(" "),
        code => format!("{code} {}", location.unwrap_or(body)).trim().to_owned(),
    }
}

pub(super) async fn ask(from: &str, to: SocketAddr, preface: &[u8], headers: &str) -> String {
    told(connect(from, to).await, preface, headers).await
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_client_in_headers() {
    let shutdown = Shutdown::new();
    let at = start(json!({HEADERS_FROM: format!("{PROXY}, 10.0.0.0/8")}), &[], &shutdown).await;
    for (headers, wanted) in [
        ("", "127.0.0.2 http"),
        ("For: 192.0.2.7|Proto: HTTPS", "192.0.2.7 https"),
        // The client has sent the first entries itself.
        ("For: 10.0.0.9, \u{e9}, 192.0.2.7|Proto: https,http", "192.0.2.7 http"),
        ("For: 10.0.0.9|For: 192.0.2.7|Proto: https|Proto: http", "192.0.2.7 http"),
        ("For: 192.0.2.66, 192.0.2.7, 10.0.0.1,, 10.0.0.2", "192.0.2.7 http"),
        ("For: 10.0.0.1, 10.0.0.2|Proto: wss", "10.0.0.1 https"),
        ("For: [2001:db8::1]:5000", "2001:db8::1 http"),
        ("For: 192.0.2.7:5000, ::ffff:10.0.0.1", "192.0.2.7 http"),
        ("For: 192.0.2.7, unknown", "400 X-Forwarded-For is malformed"),
        ("Proto: ftp", "400 X-Forwarded-Proto is malformed"),
        ("Host: other.example|Port: x", "127.0.0.2 http"),
    ] {
        let lines = headers.split_terminator('|').map(|it| ["X-Forwarded-", it, "\r\n"].concat());
        let headers: String = lines.collect();
        assert_eq!(ask(PROXY, at, b"", &headers).await, wanted, "{headers}");
        assert_eq!(ask(STRANGER, at, b"", &headers).await, "127.0.0.3 http", "{headers}");
    }
    assert_eq!(ask(PROXY, at, VERSION_1, "").await, "400");
    shutdown.trigger();
}

#[tokio::test]
async fn the_backend_learns_a_proxys_host_and_port() {
    let shutdown = Shutdown::new();
    let at = start(json!({HEADERS_FROM: PROXY}), &[], &shutdown).await;
    let named = "X-Forwarded-Host: shop.example\r\nX-Forwarded-Port: 8443\r\n";
    for (from, headers, wanted) in [
        (PROXY, named, "shop.example 8443".to_owned()),
        (PROXY, FORGED, "web.example 443".to_owned()),
        (STRANGER, named, format!("web.example {}", at.port())),
    ] {
        let (mut stream, mut answer) = (connect(from, at).await, String::new());
        let head = format!("GET /front HTTP/1.0\r\nHost: web.example\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with(&wanted), "{answer}");
    }
    shutdown.trigger();
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_client_by_the_proxy_protocol() {
    let shutdown = Shutdown::new();
    let class = json!({PROTOCOL_FROM: PROXY, HEADERS_FROM: "198.51.100.1"});
    let at = start(class, &[], &shutdown).await;
    let addresses = [192, 0, 2, 7, 192, 0, 2, 1, 19, 136, 0, 80];
    // 1,024 bytes follow the first 16: the addresses, and padding of type 4.
    let padded = [VERSION_2, &[0x21, 0x11, 4, 0], &addresses, &[4, 3, 241], &[0; 1009]].concat();
    let missing = "400 connections from this address must begin with a PROXY protocol header";
    for (preface, wanted) in [
        (VERSION_1, "192.0.2.7 http"),
        (b"PROXY TCP6 2001:db8::7 2001:db8::1 5000 443\r\n", "2001:db8::7 https"),
        (b"PROXY TCP4 198.51.100.1 192.0.2.1 5000 80\r\n", "192.0.2.66 https"),
        (b"PROXY UNKNOWN\r\n", "127.0.0.2 http"),
        (&[VERSION_2, &[0x20, 0, 0, 0]].concat(), "127.0.0.2 http"),
        (&padded, "192.0.2.7 http"),
        (b"", missing),
        (b"PROXY TCP4 192.0.2.777 192.0.2.1 5000 80\r\n", missing),
        (&[b"PROXY TCP4 ", &[b'1'; 200][..]].concat(), missing),
        (&[VERSION_2, &[0x21, 0x11, 0, 4], &addresses].concat(), missing),
    ] {
        assert_eq!(ask(PROXY, at, preface, FORGED).await, wanted, "{}", preface.escape_ascii());
    }
    assert_eq!(ask(PROXY, at, &VERSION_1.repeat(2), "").await, "400");
    assert_eq!(ask(STRANGER, at, VERSION_1, "").await, "400");
    assert_eq!(ask(STRANGER, at, b"", FORGED).await, "127.0.0.3 http");
    shutdown.trigger();
}

#[tokio::test]
async fn source_ranges_and_redirects_go_by_the_client() {
    let shutdown = Shutdown::new();
    let own = [("allowlist-source-range", "127.0.0.2, 192.0.2.66")];
    let class = json!({HEADERS_FROM: PROXY, "kijabi.io/force-ssl-redirect": "true"});
    let at = start(class.clone(), &own, &shutdown).await;
    assert_eq!(ask(PROXY, at, b"", FORGED).await, "192.0.2.66 https");
    let outsider = FORGED.replace(".66", ".7");
    assert_eq!(ask(PROXY, at, b"", &outsider).await, "403 this address is not allowed");
    assert_eq!(ask(PROXY, at, b"", "").await, "308 https://web.example/a");
    assert_eq!(ask(STRANGER, at, b"", FORGED).await, "308 https://web.example/a");

    let at = start(class, &[("force-ssl-redirect", "false")], &shutdown).await;
    assert_eq!(ask(STRANGER, at, b"", "").await, "127.0.0.3 http");
    let at = start(json!({HEADERS_FROM: "127.0.0.2/33"}), &own, &shutdown).await;
    assert!(ask(PROXY, at, b"", &outsider).await.starts_with("503 the Ingress a/site is refused"));
    shutdown.trigger();
}
