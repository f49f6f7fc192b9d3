//! Connections to the members of one store, with TLS and failover.
//!
//! All requests go to one member, at first the one that is listed first, until a request fails in a
//! way that another member might not: it is down, hung or has no leader. Then the next takes over.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use kijabi_net::gather::Gather;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use tower::ServiceExt as _;

use super::StoreError;
use crate::limits::{STORE_CONNECT_TIMEOUT, STORE_REQUEST_TIMEOUT};
use crate::outbound::trust::{self, Trust};
use crate::pki::KeyCert;

/// Together they bound how long a watch stays on a member that hangs.
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// PEM files for `https://` endpoints. They are read for each connection, so they can be rotated.
#[derive(Clone, Debug, Default)]
pub struct StoreTls {
    /// The authorities of the members' certificates; the system's if not given.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its private key.
    pub identity_files: Option<(PathBuf, PathBuf)>,
}

/// A resource that is kept in a store of its own, parsed from `group/resource#url;url`.
#[derive(Clone, Debug)]
pub struct StoreOverride {
    pub(super) storage_prefix: &'static str,
    pub(super) endpoints: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Members {
    /// Never empty.
    channels: Vec<Channel>,
    /// Modulo the number of members, the one in use.
    failovers: AtomicUsize,
}

impl StoreTls {
    fn connector(&self) -> Result<TlsConnector, String> {
        let read = |path: &PathBuf| {
            std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
        };
        let authorities = self.ca_file.as_ref().map(read).transpose()?.unwrap_or_default();
        let identity = match &self.identity_files {
            Some((cert, key)) => Some(KeyCert { cert_pem: read(cert)?, key_pem: read(key)? }),
            None => None,
        };
        trust::connector(&Trust { authorities: authorities.into(), takes_any: false, identity })
    }

    async fn dial(self: Arc<Self>, uri: Uri) -> io::Result<TlsStream<TcpStream>> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let socket = dial_tcp(uri).await?;
        self.connector().map_err(io::Error::other)?.connect(name, socket).await
    }
}

impl std::str::FromStr for StoreOverride {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = "must be of the form group/resource#url;url, such as /events#http://a:2379";
        let (resource, servers) = text.split_once('#').ok_or(malformed)?;
        let wanted = resource.split_once('/').ok_or(malformed)?;
        let kind = kijabi_meta::catalogue::KINDS
            .iter()
            .find(|kind| (kind.group, kind.plural) == wanted && !kind.storage_prefix.is_empty())
            .ok_or_else(|| format!("{resource} is not a stored, built-in resource"))?;
        let endpoints = servers.split(';').map(str::to_owned).collect();
        Ok(Self { storage_prefix: kind.storage_prefix, endpoints })
    }
}

impl Members {
    /// Checks the endpoints and the TLS files. Connections are made on first use.
    pub(super) fn new(endpoints: &[String], tls: &StoreTls) -> Result<Arc<Self>, StoreError> {
        if endpoints.is_empty() {
            return Err(StoreError::Other("no store endpoint is given".into()));
        }
        let channels = endpoints.iter().map(|url| {
            channel(url, tls)
                .map_err(|why| StoreError::Other(format!("store endpoint {url:?}: {why}")))
        });
        let channels = channels.collect::<Result<_, _>>()?;
        Ok(Arc::new(Self { channels, failovers: AtomicUsize::new(0) }))
    }

    /// Sends one request, once, to the member in use.
    pub(super) async fn call<T, F>(&self, send: impl FnOnce(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let turn = self.failovers.load(Ordering::Relaxed);
        let sent = Box::pin(send(self.channels[turn % self.channels.len()].clone()));
        // A request's own timeout does not cover its wait for a connection.
        let status = match tokio::time::timeout(STORE_REQUEST_TIMEOUT, sent).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded("context deadline exceeded"),
        };
        let is_of_transport = std::error::Error::source(&status).is_some();
        if is_of_transport
            || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
        {
            // Requests that fail together advance by one member.
            self.failovers.fetch_max(turn + 1, Ordering::Relaxed);
        }
        Err(status)
    }
}

fn channel(url: &str, tls: &StoreTls) -> Result<Channel, Box<dyn std::error::Error>> {
    let endpoint = |url: String| {
        Endpoint::from_shared(url)?
            .http2_keep_alive_interval(KEEPALIVE_PERIOD)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .user_agent("kijabi-apiserver")
    };
    if url.starts_with("http://") {
        Ok(lazy(&endpoint(url.into())?, dial_tcp))
    } else if let Some(path) = url.strip_prefix("unix://").or(url.strip_prefix("unix:")) {
        let path = path.to_owned();
        Ok(lazy(&endpoint(url.into())?, move |_| UnixStream::connect(path.clone())))
    } else if let Some(rest) = url.strip_prefix("https://") {
        tls.connector()?;
        let (tls, uri) = (Arc::new(tls.clone()), url.parse::<Uri>()?);
        // tonic sees a plain connection; TLS is added by the connector.
        let plain = endpoint(format!("http://{rest}"))?.origin(uri.clone());
        Ok(lazy(&plain, move |_| tls.clone().dial(uri.clone())))
    } else {
        Err("must start with http://, https:// or unix://".into())
    }
}

/// A channel that dials on first use, and sends the frames of concurrent requests in one write.
fn lazy<S, F>(endpoint: &Endpoint, dial: impl Fn(Uri) -> F + Send + 'static) -> Channel
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| {
        // tonic's own timeout would not be a `ConnectError`, which tells that nothing was sent.
        let dialled = tokio::time::timeout(STORE_CONNECT_TIMEOUT, dial(uri));
        async move { io::Result::Ok(TokioIo::new(Gather::always(dialled.await??))) }
    }))
}

async fn dial_tcp(uri: Uri) -> io::Result<TcpStream> {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    // Shared among the addresses of a name.
    connector.set_connect_timeout(Some(STORE_CONNECT_TIMEOUT));
    connector.oneshot(uri).await.map(TokioIo::into_inner).map_err(io::Error::other)
}
