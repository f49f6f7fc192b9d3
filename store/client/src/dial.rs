//! Parses endpoint URLs and dials them over TCP, TLS or a Unix socket.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Uri};
use hyper_util::rt::TokioIo;
use kijabi_net::gather::Gather;
use kijabi_net::tls::{self, Identity, Trust};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;
use tower::util::BoxService;

use crate::error::{Error, root_cause};

/// The keepalive period and timeout together bound how long a stream waits on a hung member.
pub(crate) const KEEPALIVE_PERIOD: Duration = Duration::from_secs(10);
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// PEM files for `https://` endpoints. They are read for each connection, so they can be rotated.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// The CAs of the members' certificates; the system's if not given.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its private key.
    pub identity_files: Option<(PathBuf, PathBuf)>,
    /// Whether any certificate of a member is accepted.
    pub skips_verification: bool,
}

impl TlsFiles {
    /// Reads the files.
    pub fn config(&self) -> Result<ClientConfig, tls::Error> {
        let files = self.identity_files.as_ref();
        let identity = files.map(|(cert, key)| Identity::from_files(cert, key)).transpose()?;
        match &self.ca_file {
            _ if self.skips_verification => tls::client(Trust::Anyone, identity, tls::HTTP2),
            Some(path) => tls::client(Trust::Bundle(&tls::read(path)?), identity, tls::HTTP2)
                .map_err(|error| error.in_file(path)),
            None => tls::client(Trust::System, identity, tls::HTTP2),
        }
    }
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[derive(Clone, Debug)]
enum Target {
    Unix(PathBuf),
    Tcp(Uri, Option<TlsFiles>),
}

/// A member's address and the dial timeout.
#[derive(Clone, Debug)]
pub(crate) struct DialConfig {
    target: Target,
    /// The scheme and authority of its requests.
    origin: Uri,
    timeout: Duration,
}

/// Dials one member. Its channels coalesce the frames of concurrent requests into one write.
#[derive(Debug)]
pub struct Dialer {
    url: String,
    endpoint: Endpoint,
    pub(crate) dial_config: DialConfig,
    pub(crate) user_agent: HeaderValue,
}

impl Dialer {
    /// Checks the URL and the TLS files. `timeout` covers connecting and the TLS handshake.
    pub fn new(
        url: &str,
        tls: &TlsFiles,
        timeout: Duration,
        user_agent: &'static str,
    ) -> Result<Self, Error> {
        let uri = || url.parse::<Uri>().map_err(Error::settings);
        let target = if let Some(path) = url.strip_prefix("unix://").or(url.strip_prefix("unix:")) {
            Target::Unix(path.into())
        } else if url.starts_with("http://") {
            Target::Tcp(uri()?, None)
        } else if url.starts_with("https://") {
            tls.config().map_err(Error::settings)?;
            Target::Tcp(uri()?, Some(tls.clone()))
        } else {
            return Err(Error::Settings("must start with http://, https:// or unix://".to_owned()));
        };
        let origin = match &target {
            Target::Tcp(uri, _) => uri.clone(),
            Target::Unix(_) => Uri::from_static("http://localhost"),
        };
        // tonic sees a plain connection and never dials this address.
        let endpoint = Endpoint::from_static("http://localhost")
            .origin(origin.clone())
            .http2_keep_alive_interval(KEEPALIVE_PERIOD)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .user_agent(user_agent)
            .map_err(Error::settings)?;
        let user_agent = user_agent.parse().map_err(Error::settings)?;
        let dial_config = DialConfig { target, origin, timeout };
        Ok(Self { url: url.to_owned(), endpoint, dial_config, user_agent })
    }

    /// Connects now and returns the channel.
    pub async fn connect(self) -> Result<Channel, Error> {
        let connecting = self.endpoint.connect_with_connector(self.dial_config.connector());
        connecting.await.map_err(|error| Error::failed(&self.url, root_cause(&error)))
    }
}

type Dialed = TokioIo<Gather<Box<dyn Stream>>>;

impl DialConfig {
    pub(crate) fn origin(&self) -> Uri {
        self.origin.clone()
    }

    fn connector(self) -> BoxService<Uri, Dialed, io::Error> {
        BoxService::new(tower::service_fn(move |_: Uri| self.clone().dial()))
    }

    /// Applies the timeout here, because tonic's own would not yield a `ConnectError`, which shows
    /// that nothing was sent.
    pub(crate) async fn dial(self) -> io::Result<Dialed> {
        let stream = tokio::time::timeout(self.timeout, open(self.target, self.timeout)).await??;
        Ok(TokioIo::new(Gather::always(stream)))
    }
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
    let connector = TlsConnector::from(Arc::new(tls.config().map_err(io::Error::other)?));
    Ok(Box::new(connector.connect(name, socket).await?))
}
