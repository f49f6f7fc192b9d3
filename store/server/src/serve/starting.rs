//! Answers probes while a member starts, which lasts until it has a quorum and all its data.
//!
//! Other connections stay unread until the member serves. A gRPC client takes a completed handshake
//! for a ready server, and would send it requests that another member could answer.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kijabi_base::tasks::Shutdown;
use rustls::server::Acceptor;

use super::listener::{Peer, TLS_HANDSHAKE};
use super::{Bound, Service, connection};
use crate::tls::Handshakes;

/// Connections that are examined or answered at once.
const EXAMINED_MAX: usize = 128;
/// For a connection's first request or TLS greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);
const GREETING_BYTES_MAX: usize = 8 << 10;
/// For all of a probe's connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(10);
const PROBES: [&str; 4] = ["GET /livez", "GET /readyz", "GET /health", "GET /metrics"];

/// Lets `service` answer probes until the member has `started`, or has failed to.
pub(crate) async fn answer_probes(bound: Arc<Bound>, service: Service, started: Shutdown) {
    let (service, handshakes) = (Arc::new(service), Handshakes::default());
    let (bound, service, handshakes, started) = (&bound, &service, &handshakes, &started);
    let examine = |(stream, remote): (Peer, _)| async move {
        let is_probe = tokio::select! {
            () = started.wait() => false,
            examined = tokio::time::timeout(GREETING_TIMEOUT, is_probe(&stream)) => examined == Ok(true),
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
            accepted = bound.accept_new(), if open.len() < EXAMINED_MAX => match accepted {
                Ok(accepted) => open.push(examine(accepted)),
                Err(_) => tokio::time::sleep(PAUSE).await,
            },
        }
    }
    let _ = tokio::time::timeout(GREETING_TIMEOUT, open.count()).await;
}

async fn is_probe(stream: &Peer) -> bool {
    let mut greeting = vec![0; GREETING_BYTES_MAX];
    while let Ok(length @ 1..) = stream.peek(&mut greeting).await {
        if let Some(verdict) = classify(&greeting[..length]) {
            return verdict;
        }
        tokio::time::sleep(PAUSE).await;
    }
    false
}

/// Whether a connection that begins so may be a probe; `None` if more must come to tell.
fn classify(mut greeting: &[u8]) -> Option<bool> {
    if greeting.first() != Some(&TLS_HANDSHAKE) {
        let is_probe = PROBES.iter().any(|probe| greeting.starts_with(probe.as_bytes()));
        return greeting.contains(&b'\n').then_some(is_probe);
    }
    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut greeting).is_ok_and(|read| read > 0) {}
    let Ok(accepted) = acceptor.accept() else { return Some(false) };
    // gRPC clients offer only HTTP/2.
    let accepted = accepted?;
    let hello = accepted.client_hello();
    Some(hello.alpn().is_none_or(|mut offered| offered.any(|it| it == b"http/1.1")))
}
