//! Connections to other members with TLS.
//!
//! Owns: the client's side. Must not know: what is sent. A newcomer's trap: the certificate to show
//! is the listener's own if no other is named, so it must be good for clients, too.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::names::Names;
use super::refusal::words;
use super::reload::Reloading;
use super::{Side, TlsError, load, own, paths, provider, settings, verify, versions, with_made};
use crate::config::{TlsFiles, TlsLimits};

/// TLS of connections to other members.
#[derive(Debug)]
pub(crate) struct ClientTls {
    config: Reloading<ClientConfig>,
}

impl ClientTls {
    /// Reads the files that name this member to the others.
    pub(crate) fn new(
        files: &TlsFiles,
        limits: &TlsLimits,
        dir: &Path,
        hosts: &[String],
    ) -> Result<Self, TlsError> {
        let files = with_made(Side::Peer, files, limits, dir, hosts)?;
        let limits = limits.clone();
        let paths = paths(&files);
        let config = Reloading::new("peer client", paths, move || client_config(&files, &limits))?;
        Ok(Self { config })
    }

    /// Of a client that is no member: nothing is made, and `files.auto` trusts any server.
    pub(crate) fn as_client(files: &TlsFiles, limits: &TlsLimits) -> Result<Self, TlsError> {
        let (paths, files, limits) = (paths(files), files.clone(), limits.clone());
        let config = Reloading::new("client", paths, move || client_config(&files, &limits))?;
        Ok(Self { config })
    }

    /// The common name that a client with these files shows, if it shows one.
    pub(crate) fn name_shown(files: &TlsFiles) -> Result<Option<String>, TlsError> {
        let Some(cert) = &files.cert_file else { return Ok(None) };
        let names = Names::of(&load::certificates(cert)?[0]).unwrap_or_default();
        Ok(names.common_name.filter(|name| !name.is_empty()))
    }

    /// Connects to `https://host:port`.
    pub(crate) async fn connect(&self, url: &str) -> io::Result<TlsStream<TcpStream>> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidInput, format!("{url}: not https"));
        let authority = url.strip_prefix("https://").ok_or_else(invalid)?;
        let (host, _) = authority.rsplit_once(':').ok_or_else(invalid)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let stream = TcpStream::connect(authority).await?;
        stream.set_nodelay(true)?;
        self.greet(host, stream).await
    }

    /// Speaks TLS over a connection that was made to `host`, an address or a name.
    pub(crate) async fn greet(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let greeted = TlsConnector::from(self.config.current()).connect(name, stream).await;
        // Whoever logs it need not know how rustls says it.
        greeted.map_err(|error| io::Error::new(error.kind(), words(&error)))
    }
}

fn client_config(files: &TlsFiles, limits: &TlsLimits) -> Result<ClientConfig, TlsError> {
    let provider = provider(limits);
    let verifier = verify::servers(files, &provider)?;
    let shown = match (&files.client_cert_file, &files.cert_file) {
        (Some(cert), _) => Some((cert, &files.client_key_file)),
        (None, Some(cert)) => Some((cert, &files.key_file)),
        (None, None) => None,
    };
    let shown = shown.map(|(cert, key)| own::certified(Some(cert), key.as_deref(), &provider));
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions(limits))
        .map_err(|error| settings("TLS versions", &error))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match shown.transpose()? {
        Some(shown) => builder.with_client_cert_resolver(Arc::new(shown)),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}
