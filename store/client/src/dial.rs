//! Parses endpoint URLs and dials them over TCP, TLS or a Unix socket.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use kijabi_net::gather::Gather;
use kijabi_net::tls::{self, Identity, Trust};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tower::ServiceExt as _;

use crate::error::Error;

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

/// Dials one member.
#[derive(Debug)]
pub(crate) struct Dialer {
    target: Target,
    /// The scheme and authority of its requests.
    pub(crate) origin: Uri,
    timeout: Duration,
}

impl Dialer {
    pub(crate) fn new(url: &str, tls: &TlsFiles, timeout: Duration) -> Result<Self, Error> {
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
        Ok(Self { target, origin, timeout })
    }

    /// The stream coalesces the frames of concurrent requests into one write.
    pub(crate) async fn dial(&self) -> io::Result<TokioIo<Gather<Box<dyn Stream>>>> {
        let opening = open(self.target.clone(), self.timeout);
        Ok(TokioIo::new(Gather::always(tokio::time::timeout(self.timeout, opening).await??)))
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
