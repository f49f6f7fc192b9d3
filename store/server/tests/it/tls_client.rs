//! A TLS client, and raw handshakes.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kijabi_harness::authority::CertFiles;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ProtocolVersion, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Timeout of a response.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The HTTP status and the negotiated TLS parameters.
#[derive(Debug)]
pub(crate) struct TlsResponse {
    pub(crate) status: String,
    pub(crate) version: ProtocolVersion,
    pub(crate) suite: String,
    pub(crate) alpn: Option<Vec<u8>>,
    /// The server's certificate.
    pub(crate) leaf: Vec<u8>,
}

/// An HTTPS client.
pub(crate) struct Client {
    pub(crate) config: ClientConfig,
}

impl Client {
    /// Trusts the CA in the file `ca`.
    pub(crate) fn new(ca: &Path, identity: Option<&CertFiles>) -> Self {
        Self::with_versions(ca, identity, rustls::ALL_VERSIONS)
    }

    pub(crate) fn with_versions(
        ca: &Path,
        identity: Option<&CertFiles>,
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
        #[expect(deprecated, reason = "a client that shares no code with the server")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(roots);
        let config = match identity {
            Some(identity) => {
                let chain = vec![CertificateDer::from_pem_file(&identity.cert).unwrap()];
                let key = PrivateKeyDer::from_pem_file(&identity.key).unwrap();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        Self { config }
    }

    /// Sends an HTTP/1.1 GET on a new connection.
    pub(crate) async fn get(&self, address: SocketAddr, path: &str) -> Result<TlsResponse, String> {
        let request = self.request(address, path);
        let response = tokio::time::timeout(TIMEOUT, request).await;
        response.map_err(|_| "no answer".to_owned())?.map_err(|error| error.to_string())
    }

    async fn request(&self, address: SocketAddr, path: &str) -> std::io::Result<TlsResponse> {
        let stream = TcpStream::connect(address).await?;
        let connector = TlsConnector::from(Arc::new(self.config.clone()));
        let name = ServerName::from(address.ip());
        let mut stream = connector.connect(name, stream).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut text = Vec::new();
        let read = stream.read_to_end(&mut text).await;
        let text = String::from_utf8_lossy(&text).into_owned();
        if text.is_empty() {
            read?;
            return Err(std::io::Error::other("closed"));
        }
        let (_, tls) = stream.get_ref();
        Ok(TlsResponse {
            status: text.lines().next().unwrap_or_default().to_owned(),
            version: tls.protocol_version().unwrap(),
            suite: format!("{:?}", tls.negotiated_cipher_suite().unwrap().suite()),
            alpn: tls.alpn_protocol().map(<[u8]>::to_vec),
            leaf: tls.peer_certificates().unwrap()[0].to_vec(),
        })
    }
}

/// A ClientHello with this maximum version and these cipher suites.
pub(crate) fn client_hello(version: [u8; 2], suites: &[[u8; 2]]) -> Vec<u8> {
    let mut body = version.to_vec();
    body.extend([7; 32]);
    body.push(0);
    body.extend(u16::try_from(suites.len() * 2).unwrap().to_be_bytes());
    body.extend(suites.concat());
    body.extend([1, 0]);
    // supported_groups: P-256; signature_algorithms: ECDSA with P-256.
    let extensions = [0, 10, 0, 4, 0, 2, 0, 23, 0, 13, 0, 4, 0, 2, 4, 3];
    body.extend(u16::try_from(extensions.len()).unwrap().to_be_bytes());
    body.extend(extensions);
    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    let message = [&[1][..], &length[1..], &body].concat();
    let length = u16::try_from(message.len()).unwrap().to_be_bytes();
    [&[22, 3, 1][..], &length, &message].concat()
}
