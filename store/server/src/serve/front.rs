//! Listeners, TLS with certificate reloading, and etcd's error texts, for other servers of the etcd
//! API (`store/proxy`).
//!
//! A handler runs in its connection's task, as the store's own handlers do.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::Response;
use kijabi_common::tasks::Shutdown;
use tokio::net::{TcpStream, UnixStream};
use tonic::body::Body;

use crate::config::{KeepAlive, SocketOptions, TlsFiles, TlsLimits, suites};
use crate::security::tls::{ClientTls, ServerTls, Side, TlsError};
pub use crate::serve::handler::{Handler, Stream};
use crate::serve::listener_set::hosts;
pub use crate::serve::page;
use crate::serve::{self, BoundListener, ListenError, Protocols, Role, Service};
use kijabi_common::metrics::process::ProcessMetrics;

/// Why a server cannot listen, or a client cannot connect.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct FrontError(#[from] Cause);

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The message is etcd's.
    #[error("cert has non empty Common Name ({name}): {}", path.display())]
    CommonName { name: String, path: PathBuf },
}

/// The TLS configuration of listeners.
#[derive(Clone, Debug)]
pub struct ListenerTls(Arc<ServerTls>);

/// A bound listener that is not accepting yet.
pub struct Listener(BoundListener);

/// Connects to servers of the API.
#[derive(Debug)]
pub struct Connector {
    tls: ClientTls,
}

// === impl ListenerTls ===

impl ListenerTls {
    /// Loads the files. An auto-TLS certificate is generated under `dir`, for the hosts of `urls`.
    pub fn new(
        files: &TlsFiles,
        limits: &TlsLimits,
        dir: &Path,
        urls: &[&String],
    ) -> Result<Self, FrontError> {
        let tls = ServerTls::new(Side::Proxy, files, limits, dir, &hosts(urls));
        Ok(Self(Arc::new(tls.map_err(Cause::from)?)))
    }
}

// === impl Listener ===

impl Listener {
    /// Binds a URL; `tls` applies only to TLS schemes.
    pub async fn bind(url: &str, tls: Option<&ListenerTls>) -> Result<Self, FrontError> {
        let bound = serve::bind(url, SocketOptions::default(), tls.map(|tls| &tls.0)).await;
        Ok(Self(bound.map_err(Cause::from)?))
    }

    /// The URL, with the port that the system chose.
    pub fn url(&self) -> String {
        self.0.url()
    }

    /// Accepts until the shutdown, then lets open connections finish.
    pub async fn serve(
        self,
        handler: Arc<dyn Handler>,
        max_concurrent_streams: u32,
        keep_alive: KeepAlive,
        shutdown: Shutdown,
    ) {
        let (role, protocols) = (Role::Custom(handler), Protocols::Both);
        let service = Service { role, protocols, max_concurrent_streams, keep_alive };
        self.run(service, shutdown).await;
    }

    /// Boxed, because a future is compiled in the crate that polls it, and this one is the whole
    /// server.
    #[inline(never)]
    fn run(self, service: Service, shutdown: Shutdown) -> BoxFuture<'static, ()> {
        Box::pin(serve::run(Arc::new(self.0), service, shutdown))
    }
}

// === impl Connector ===

impl Connector {
    /// Loads the files: `cert_file` and `key_file` identify the client, and `trusted_ca_file`
    /// verifies the server, unless `auto` skips verification.
    ///
    /// A certificate with a common name is rejected: the server would use that name as the user of
    /// every request without a token.
    pub fn new(files: &TlsFiles) -> Result<Self, FrontError> {
        if let Some(name) = ClientTls::common_name(files).map_err(Cause::from)? {
            let path = files.cert_file.clone().unwrap_or_default();
            return Err(Cause::CommonName { name, path }.into());
        }
        let tls = ClientTls::as_client(files, &TlsLimits::default());
        Ok(Self { tls: tls.map_err(Cause::from)? })
    }

    /// Connects to `http[s]://host:port` or `unix://path`.
    pub async fn connect(&self, url: &str) -> io::Result<Box<dyn Stream>> {
        let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
        match scheme {
            "https" => Ok(Box::new(self.tls.connect(url).await?)),
            "http" => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream))
            }
            "unix" => Ok(Box::new(UnixStream::connect(address).await?)),
            _ => Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{url}: unknown scheme"))),
        }
    }
}

/// Binds `host:port` as Go does, where `0.0.0.0` takes IPv6 too. Returns the address with its port.
pub async fn bind_tcp(
    address: &str,
) -> io::Result<(tokio::net::TcpListener, std::net::SocketAddr)> {
    serve::bind_tcp(address, SocketOptions::default()).await
}

/// Replaces a transport error in a response with etcd's equivalent.
pub fn reworded(path: &str, response: Response<Body>) -> Response<Body> {
    crate::service::decode_error::translate(path, response)
}

/// Registers the process metrics. The returned function refreshes them.
pub fn process_metrics(registry: &prometheus::Registry) -> Box<dyn Fn() + Send + Sync> {
    let metrics = ProcessMetrics::new(registry);
    Box::new(move || metrics.refresh())
}

/// Parses a duration in Go's notation, with Go's error messages.
pub fn duration(text: &str) -> Result<Duration, String> {
    crate::config::parse_duration(text).map_err(|error| error.to_string())
}

/// Checks that these Go cipher suite names include a usable one.
pub fn check_cipher_suites(names: &[String]) -> Result<(), String> {
    suites::check(names).map(drop)
}
