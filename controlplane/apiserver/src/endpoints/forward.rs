//! Reverse proxy helpers: hop-by-hop headers and protocol upgrades.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::conversation as net;

use crate::base::body;
use crate::base::exchange::Response;

const HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    header::HOST,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Removes the hop-by-hop headers.
pub(crate) fn strip(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Sets the headers of a protocol upgrade.
pub(crate) fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

/// Streams a backend's response to the client.
pub(crate) fn answer(response: http::Response<Incoming>) -> Response {
    let (mut parts, body) = response.into_parts();
    strip(&mut parts.headers);
    http::Response::from_parts(parts, body.map_err(std::io::Error::other).boxed_unsync())
}

/// Relays between two upgraded connections. `held` is dropped when they close.
pub(crate) fn join<T: Send + 'static>(
    client: OnUpgrade,
    mut response: http::Response<Incoming>,
    shutdown: &Shutdown,
    held: T,
) -> Response {
    let server = hyper::upgrade::on(&mut response);
    tasks::spawn_isolated("joined-connections", shutdown.clone(), async move {
        let _held = held;
        let (Ok(client), Ok(server)) = tokio::join!(client, server) else { return };
        net::relay(TokioIo::new(client), TokioIo::new(server)).await;
    });
    response.map(|_| body::full(""))
}
