//! From an endpoint URL to a gRPC channel.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use kijabi_net::gather::Gather;
use kijabi_net::tls::{self, Identity, Trust};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::Error;

/// Together they bound how long a stream stays on a member that hangs.
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// PEM files for `https://` endpoints. They are read for each connection, so they can be rotated.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// The CAs of the members' certificates; the system's if not given.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its private key.
    pub identity_files: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// `address` as a URL. Without a scheme it is `https` if any file is given, as in etcdctl.
    pub fn url(&self, address: &str) -> String {
        if address.contains("://") || address.starts_with("unix:") {
            address.to_owned()
        } else if self.ca_file.is_some() || self.identity_files.is_some() {
            format!("https://{address}")
        } else {
            format!("http://{address}")
        }
    }

    fn connector(&self) -> Result<TlsConnector, tls::Error> {
        let files = self.identity_files.as_ref();
        let identity = files.map(|(cert, key)| Identity::from_files(cert, key)).transpose()?;
        let config = match &self.ca_file {
            Some(path) => tls::client(Trust::Bundle(&tls::read(path)?), identity, tls::HTTP2)
                .map_err(|error| error.in_file(path)),
            None => tls::client(Trust::System, identity, tls::HTTP2),
        };
        Ok(Arc::new(config?).into())
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[derive(Clone, Debug)]
enum Target {
    Unix(PathBuf),
    Tcp(Uri, Option<TlsFiles>),
}

/// How one member is reached. Its channels send the frames of concurrent requests in one write.
#[derive(Debug)]
pub struct Dialer {
    endpoint: Endpoint,
    target: Target,
    timeout: Duration,
}

impl Dialer {
    /// Checks the URL and the TLS files. `timeout` covers connecting and the TLS handshake.
    pub fn new(
        url: &str,
        tls: &TlsFiles,
        timeout: Duration,
        user_agent: &'static str,
    ) -> Result<Self, Error> {
        let uri = || url.parse::<Uri>().map_err(Error::of);
        let target = if let Some(path) = url.strip_prefix("unix://").or(url.strip_prefix("unix:")) {
            Target::Unix(path.into())
        } else if url.starts_with("http://") {
            Target::Tcp(uri()?, None)
        } else if url.starts_with("https://") {
            tls.connector().map_err(Error::of)?;
            Target::Tcp(uri()?, Some(tls.clone()))
        } else {
            return Err(Error("must start with http://, https:// or unix://".to_owned()));
        };
        // tonic sees a plain connection and never dials this address.
        let mut endpoint = Endpoint::from_static("http://localhost")
            .http2_keep_alive_interval(KEEPALIVE_PERIOD)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .user_agent(user_agent)
            .map_err(Error::of)?;
        if let Target::Tcp(uri, _) = &target {
            endpoint = endpoint.origin(uri.clone());
        }
        Ok(Self { endpoint, target, timeout })
    }

    /// A channel that connects on first use.
    pub fn lazy(self) -> Channel {
        let Self { endpoint, target, timeout } = self;
        let connector = tower::service_fn(move |_: Uri| dial(target.clone(), timeout));
        endpoint.connect_with_connector_lazy(connector)
    }

    /// A channel that is connected.
    pub async fn connect(self) -> Result<Channel, Error> {
        let Self { endpoint, target, timeout } = self;
        let connector = tower::service_fn(move |_: Uri| dial(target.clone(), timeout));
        endpoint.connect_with_connector(connector).await.map_err(Error::of)
    }
}

/// tonic's own timeout would not be a `ConnectError`, which tells that nothing was sent.
async fn dial(target: Target, timeout: Duration) -> io::Result<TokioIo<Gather<Box<dyn Stream>>>> {
    let stream = tokio::time::timeout(timeout, open(target, timeout)).await??;
    Ok(TokioIo::new(Gather::always(stream)))
}

async fn open(target: Target, timeout: Duration) -> io::Result<Box<dyn Stream>> {
    let (uri, tls) = match target {
        Target::Unix(path) => return Ok(Box::new(UnixStream::connect(path).await?)),
        Target::Tcp(uri, tls) => (uri, tls),
    };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let socket = kijabi_net::http::tcp(Some(timeout)).oneshot(uri).await;
    let socket = socket.map_err(io::Error::other)?.into_inner();
    let Some(tls) = tls else { return Ok(Box::new(socket)) };
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let connector = tls.connector().map_err(io::Error::other)?;
    Ok(Box::new(connector.connect(name, socket).await?))
}
