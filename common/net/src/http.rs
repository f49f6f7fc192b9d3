//! Building blocks of pooled HTTP clients.

use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::GaiResolver;
use hyper_util::client::legacy::{Builder, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};

/// Opens TCP connections for URLs of any scheme. The addresses of a name share the timeout.
pub fn tcp(timeout: Option<Duration>) -> HttpConnector {
    tcp_with(GaiResolver::new(), timeout)
}

/// Like `tcp`, with a custom resolver.
pub fn tcp_with<R>(resolver: R, timeout: Option<Duration>) -> HttpConnector<R> {
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(timeout);
    tcp
}

/// A builder of clients that has timers: without them hyper never closes an idle connection.
pub fn client() -> Builder {
    let mut builder = Client::builder(TokioExecutor::new());
    builder.timer(TokioTimer::new()).pool_timer(TokioTimer::new());
    builder
}
