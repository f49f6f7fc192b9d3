//! Opens TCP or TLS connections to the endpoints.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kijabi_store_client::{StoreFlags, TlsFiles};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::args::Common;
use super::wire::Connection;

/// A connected socket.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A server's address.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    /// Host and port.
    pub(super) authority: String,
    pub(super) tls: bool,
}

impl Endpoint {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let tls = match scheme {
            "http" => false,
            "https" => true,
            _ => anyhow::bail!("the endpoint {text:?} is neither http nor https"),
        };
        let authority = rest.trim_end_matches('/').to_owned();
        anyhow::ensure!(
            authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()),
            "the endpoint {text:?} has no port"
        );
        Ok(Self { authority, tls })
    }

    fn host(&self) -> &str {
        let host = self.authority.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

/// Connects to endpoints. Cheap to clone.
#[derive(Clone)]
pub(super) struct Dialer {
    endpoints: Arc<[Endpoint]>,
    tls: Option<TlsConnector>,
    timeout: Duration,
    pub(super) token: Option<Arc<str>>,
}

impl Dialer {
    pub(super) fn new(common: &Common, store: &StoreFlags) -> anyhow::Result<Self> {
        let endpoints: anyhow::Result<Vec<_>> =
            common.endpoints.iter().map(|text| Endpoint::parse(&store.url(text))).collect();
        let endpoints = endpoints?;
        anyhow::ensure!(!endpoints.is_empty(), "no endpoint");
        let files = TlsFiles {
            ca_file: common.cacert.clone(),
            identity_files: common.cert.clone().zip(common.key.clone()),
            ..store.tls()?
        };
        let tls = if endpoints.iter().any(|endpoint| endpoint.tls) {
            Some(TlsConnector::from(Arc::new(files.config()?)))
        } else {
            None
        };
        Ok(Self { endpoints: endpoints.into(), tls, timeout: store.dial_timeout(), token: None })
    }

    /// The same, but its TLS handshakes ask for HTTP/1.1.
    pub(super) fn for_http1(&self) -> Self {
        let tls = self.tls.as_ref().map(|connector| {
            let mut config = ClientConfig::clone(connector.config());
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            TlsConnector::from(Arc::new(config))
        });
        Self { tls, ..self.clone() }
    }

    /// The HTTP/2 state for a new socket to `endpoint`.
    pub(super) fn connection(&self, endpoint: &Endpoint) -> Connection {
        Connection::new(&endpoint.authority, endpoint.tls).with_token(self.token.clone())
    }

    /// The endpoint of a connection, round-robin.
    pub(super) fn endpoint(&self, connection: usize) -> &Endpoint {
        &self.endpoints[connection % self.endpoints.len()]
    }

    /// Number of endpoints.
    pub(super) fn endpoints(&self) -> usize {
        self.endpoints.len()
    }

    pub(super) async fn connect(&self, endpoint: &Endpoint) -> anyhow::Result<Box<dyn Socket>> {
        let connecting = async {
            let socket = TcpStream::connect(&endpoint.authority).await?;
            socket.set_nodelay(true)?;
            let Some(tls) = self.tls.as_ref().filter(|_| endpoint.tls) else {
                return anyhow::Ok(Box::new(socket) as Box<dyn Socket>);
            };
            let name = ServerName::try_from(endpoint.host().to_owned())?;
            Ok(Box::new(tls.connect(name, socket).await?) as Box<dyn Socket>)
        };
        let connected = tokio::time::timeout(self.timeout, connecting).await;
        connected
            .context("no answer in time")
            .and_then(|connected| connected)
            .with_context(|| format!("connecting to {}", endpoint.authority))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_have_a_scheme_and_a_port() {
        let endpoint = Endpoint::parse("https://[::1]:2379/").unwrap();
        assert_eq!((endpoint.host(), endpoint.tls), ("::1", true));
        assert_eq!(Endpoint::parse("h:1").unwrap().authority, "h:1");
        for text in ["unix://x:1", "http://h", "http://h:x"] {
            assert!(Endpoint::parse(text).is_err(), "{text}");
        }
    }
}
