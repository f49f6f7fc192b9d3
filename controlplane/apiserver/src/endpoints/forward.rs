//! Requests that another server answers: what is passed on of them, and of the answers.
//!
//! Owns: which headers belong to one connection only, and what becomes of two connections whose owners
//! speak another protocol from now on. Must not know: who the other server is.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::conversation as net;

use crate::base::body;
use crate::base::exchange::Response;

/// Headers that belong to one connection, not to the request.
const OF_CONNECTIONS: [HeaderName; 8] = [
    header::CONNECTION,
    header::HOST,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Removes what belongs to one connection.
pub(crate) fn strip(headers: &mut HeaderMap) {
    for name in OF_CONNECTIONS {
        headers.remove(name);
    }
}

/// Asks for another protocol on the connection.
pub(crate) fn ask_for(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

/// The other server's answer, as it comes.
pub(crate) fn answer(response: http::Response<Incoming>) -> Response {
    let (mut parts, body) = response.into_parts();
    strip(&mut parts.headers);
    http::Response::from_parts(parts, body.map_err(std::io::Error::other).boxed_unsync())
}

/// Joins both connections: the other server has agreed to another protocol. `held` is given back when
/// they end.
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
