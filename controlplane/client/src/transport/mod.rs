//! The HTTP transport of the roles' API clients: HTTP/2 where the server offers it, with timeouts.
//!
//! kube's own transport speaks HTTP/1.1, so each watch is a TLS connection. hyper keeps one HTTP/2
//! connection for a host and queues requests once the server's stream limit is reached, so watches
//! would block all other calls. Here another connection is opened instead.

mod calls;
mod connection;
mod retry;
pub mod tls;

use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use kijabi_common::metrics::Component;
use kijabi_net::gather::Gather;
use kube::client::{Body, ConfigExt as _};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tower::util::MapResponse;
use tower::{BoxError, ServiceBuilder};

use self::calls::Call;
use self::connection::Connection;
pub use self::retry::RetryAfter;

/// Requests and watches on one connection. API servers take at least 100.
const STREAMS_MAX: usize = 90;
/// Unread bytes of one response. The connection's window holds those of all streams, so a watch that
/// nobody reads blocks no other.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// A connection that is silent this long is pinged, and closed if that is not answered in time.
const PING_AFTER: Duration = Duration::from_secs(15);
const PING_ANSWER_MAX: Duration = Duration::from_secs(15);
/// Time until a response begins: an API server's own limit is a minute.
const RESPONSE_MAX: Duration = Duration::from_secs(70);

type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;
/// Above TLS, so that the frames of a request, and requests that are ready together, are one record.
type Gathered = TokioIo<Gather<TokioIo<Stream>>>;
type Connector = MapResponse<HttpsConnector<HttpConnector>, fn(Stream) -> Gathered>;

/// A client for `config`. It connects directly, whatever proxy the environment names. Its requests
/// count in the metrics of `component`.
pub fn client(
    config: &kube::Config,
    component: Option<Component>,
    prepare: fn(Request<Body>) -> Request<Body>,
) -> Result<kube::Client, BoxError> {
    let pool =
        Arc::new(Pool { component, connector: connector(config)?, connections: Mutex::default() });
    let retry = tower::retry::RetryLayer::new(RetryAfter::default());
    let service = ServiceBuilder::new()
        .map_request(prepare)
        .layer(config.base_uri_layer())
        .layer(retry)
        .option_layer(config.auth_layer().map_err(without_command)?)
        .layer(config.extra_headers_layer()?)
        .service_fn(move |request| pool.clone().send(request));
    Ok(kube::Client::new(service, config.default_namespace.clone()))
}

/// kube's errors quote an exec plug-in's arguments, variables and output, which hold secrets.
fn without_command(error: kube::Error) -> BoxError {
    use kube::client::AuthError;
    match error {
        kube::Error::Auth(AuthError::AuthExecRun { out, .. }) => {
            format!("the kubeconfig's exec plug-in failed ({})", out.status).into()
        }
        kube::Error::Auth(AuthError::AuthExecParse(_)) => {
            "the kubeconfig's exec plug-in printed no ExecCredential".into()
        }
        other => other.into(),
    }
}

fn connector(config: &kube::Config) -> Result<Connector, BoxError> {
    let tcp = kijabi_net::http::tcp(config.connect_timeout);
    // Only kube runs a role's exec plug-in, and reloads a pod's CA file.
    let mut tls = if config.auth_info.exec.is_some() || config.root_cert_file.is_some() {
        config.rustls_client_config().map_err(without_command)?
    } else {
        tls::settings(config, tls::identity(&config.auth_info)?)?
    };
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let names = tls::server_names(config)?;
    let gathered = |stream| TokioIo::new(Gather::always(TokioIo::new(stream)));
    Ok(MapResponse::new(HttpsConnector::new(tcp, tls, false, names), gathered))
}

struct Pool {
    component: Option<Component>,
    connector: Connector,
    /// Each request in flight holds an `Arc` of its connection, so the reference count is its load.
    connections: Mutex<Vec<Arc<Connection>>>,
}

impl Pool {
    async fn send(
        self: Arc<Self>,
        mut request: Request<Body>,
    ) -> Result<Response<UnsyncBoxBody<bytes::Bytes, BoxError>>, BoxError> {
        // HTTP/2 then sends a token once for a connection, not with each request.
        if let Some(token) = request.headers_mut().get_mut(http::header::AUTHORIZATION) {
            token.set_sensitive(false);
        }
        let connection = self.take();
        let call = self.component.map(|component| Call::begin(component, &request));
        let response = tokio::time::timeout(RESPONSE_MAX, connection.request(request)).await;
        if let Some(call) = call {
            call.end(response.as_ref().ok().and_then(|it| it.as_ref().ok()).map(Response::status));
        }
        let response = response.map_err(|_| "the API server did not answer in time")??;
        let hold = move |error: hyper::Error| {
            let _counted_until_the_body_is_dropped = &connection;
            BoxError::from(error)
        };
        Ok(response.map(|body| body.map_err(hold).boxed_unsync()))
    }

    /// The first connection with a free stream, or a new one.
    fn take(&self) -> Arc<Connection> {
        let mut connections = self.connections.lock();
        if let Some(free) = connections.iter().find(|it| Arc::strong_count(it) <= STREAMS_MAX) {
            return free.clone();
        }
        let connection = kijabi_net::http::client()
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(STREAM_WINDOW_BYTES * (STREAMS_MAX as u32 + 1))
            .http2_keep_alive_interval(PING_AFTER)
            .http2_keep_alive_timeout(PING_ANSWER_MAX)
            .http2_keep_alive_while_idle(true)
            .build(self.connector.clone());
        let connection = Arc::new(Connection::new(connection));
        connections.push(connection.clone());
        connection
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use hyper::body::Frame;
    use hyper_util::rt::TokioExecutor;
    use kijabi_common::tasks::{self, Shutdown};
    use rustls::pki_types::PrivateKeyDer;

    use super::*;

    /// Serves HTTP/2 only, with 100 streams a connection and bodies that never end.
    async fn serve(listener: tokio::net::TcpListener, accepted: Arc<AtomicUsize>) {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let tls = rustls::ServerConfig::builder_with_provider(kijabi_net::tls::provider().into());
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let mut tls = tls.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let tls = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        loop {
            let stream = tls.accept(listener.accept().await.unwrap().0).await.unwrap();
            accepted.fetch_add(1, Ordering::Relaxed);
            let endless = hyper::service::service_fn(async |_| {
                let frames = futures::stream::pending::<Result<Frame<bytes::Bytes>, Infallible>>();
                Ok::<_, Infallible>(Response::new(http_body_util::StreamBody::new(frames)))
            });
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.max_concurrent_streams(100);
            tasks::spawn("test", server.serve_connection(TokioIo::new(stream), endless));
        }
    }

    #[tokio::test]
    async fn watches_share_connections_and_never_block_a_request() {
        let _ = kijabi_net::tls::provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let accepted = Arc::new(AtomicUsize::new(0));
        tasks::spawn_until("test", Shutdown::new(), serve(listener, accepted.clone()));
        let mut config = kube::Config::new(url.parse().unwrap());
        config.accept_invalid_certs = true;
        let client = client(&config, None, |request| request).unwrap();
        let at_once = (0..3 * STREAMS_MAX).map(|_| client.send(Request::new(Body::empty())));
        let mut open = futures::future::try_join_all(at_once).await.unwrap();
        assert_eq!(accepted.load(Ordering::Relaxed), 3);
        open.clear();
        client.send(Request::new(Body::empty())).await.unwrap();
        assert_eq!(accepted.load(Ordering::Relaxed), 3, "streams that ended are free again");
    }
}
