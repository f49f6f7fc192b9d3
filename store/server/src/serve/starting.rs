//! Answers probes while a member starts, which lasts until it has a quorum and all its data.
//!
//! Other connections stay unread until the member serves. A gRPC client takes a completed handshake
//! for a ready server, and would send it requests that another member could answer.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kijabi_common::tasks::Shutdown;
use rustls::server::Acceptor;

use super::listener::{AcceptedStream, TLS_HANDSHAKE};
use super::{BoundListener, Service, connection};
use crate::security::tls::Handshakes;

/// Connections being classified or served at once.
const CONNECTIONS_MAX: usize = 128;
/// Timeout for a connection's request line or TLS ClientHello.
const SNIFF_TIMEOUT: Duration = Duration::from_secs(1);
const SNIFF_BYTES_MAX: usize = 8 << 10;
/// Timeout of a whole probe connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const PROBES: [&str; 4] = ["GET /livez", "GET /readyz", "GET /health", "GET /metrics"];

/// Lets `service` answer probes until the member has `started`, or has failed to.
pub(crate) async fn serve_probes(bound: Arc<BoundListener>, service: Service, started: Shutdown) {
    let (service, handshakes) = (Arc::new(service), Handshakes::default());
    let (bound, service, handshakes, started) = (&bound, &service, &handshakes, &started);
    let handle = |(stream, remote): (AcceptedStream, _)| async move {
        let is_probe = tokio::select! {
            () = started.wait() => false,
            sniffed = tokio::time::timeout(SNIFF_TIMEOUT, is_probe(&stream)) => sniffed == Ok(true),
        };
        if !is_probe {
            return bound.defer(stream, remote);
        }
        let is_plain = bound.is_mixed() && !stream.begins_with_tls().await;
        let tls = bound.tls().filter(|_| !is_plain).map(Arc::as_ref);
        let (service, started) = (Arc::clone(service), started.clone());
        let serving = connection::serve(stream, remote, tls, handshakes, service, started);
        let _ = tokio::time::timeout(PROBE_TIMEOUT, serving).await;
    };
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = started.wait() => break,
            Some(()) = open.next() => {}
            accepted = bound.accept_new(), if open.len() < CONNECTIONS_MAX => match accepted {
                Ok(accepted) => open.push(handle(accepted)),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            },
        }
    }
    let _ = tokio::time::timeout(SNIFF_TIMEOUT, open.count()).await;
}

async fn is_probe(stream: &AcceptedStream) -> bool {
    let mut first_bytes = vec![0; SNIFF_BYTES_MAX];
    while let Ok(length @ 1..) = stream.peek(&mut first_bytes).await {
        if let Some(result) = classify(&first_bytes[..length]) {
            return result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    false
}

/// Whether these first bytes may be a probe's; `None` if more are needed.
fn classify(mut first_bytes: &[u8]) -> Option<bool> {
    if first_bytes.first() != Some(&TLS_HANDSHAKE) {
        let is_probe = PROBES.iter().any(|probe| first_bytes.starts_with(probe.as_bytes()));
        return first_bytes.contains(&b'\n').then_some(is_probe);
    }
    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut first_bytes).is_ok_and(|read| read > 0) {}
    let Ok(accepted) = acceptor.accept() else { return Some(false) };
    // gRPC clients offer only HTTP/2.
    let accepted = accepted?;
    let hello = accepted.client_hello();
    Some(hello.alpn().is_none_or(|mut offered| offered.any(|it| it == b"http/1.1")))
}
