//! The certificates that a server shows and trusts: the files that its flags name, and for the rest
//! those of its own directory.

use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::config::Config;
use crate::configuration::{BadConfiguration, bad};
use crate::outbound::trust::Trust;
use crate::pki::{KeyCert, Pki};
use crate::{StartError, tls};

/// The TLS server name by which clients with a kubeconfig of the server's own CA get a certificate of
/// that CA, whatever others are shown.
pub const LOOPBACK_NAME: &str = "apiserver-loopback-client";

/// A certificate file and its key file.
pub type PairFiles = (PathBuf, PathBuf);

/// The TLS flags of kube-apiserver.
// Differs from Kubernetes: these files are read at the start only.
#[derive(Clone, Debug, Default)]
pub struct TlsConfig {
    /// The serving certificate.
    pub serving: Option<PairFiles>,
    /// The CAs of clients, in place of the server's own.
    pub client_ca_file: Option<PathBuf>,
    /// What node agents are shown.
    pub kubelet_client: Option<PairFiles>,
    /// The CAs of node agents' servers.
    pub kubelet_ca_file: Option<PathBuf>,
    /// What extension API servers are shown.
    pub proxy_client: Option<PairFiles>,
    /// Whether TLS 1.2 is refused.
    pub requires_tls13: bool,
    /// The cipher suites of TLS 1.2 by their IANA names; all if there is none.
    pub cipher_suites: Vec<String>,
    /// Whether kubeconfigs of the server's own CA are handed out. They work beside any of these files.
    pub has_own_clients: bool,
    /// Whether the directory of certificates lasts for this start only. Then nobody else can know its
    /// keys: they are not published, and nodes are verified only if `kubelet_ca_file` is given.
    pub is_pki_temporary: bool,
}

/// What is shown and trusted, in PEM.
#[derive(Clone, Debug)]
pub(crate) struct Certificates {
    pub(crate) serving: KeyCert,
    /// The certificate for [`LOOPBACK_NAME`].
    pub(crate) loopback: Option<KeyCert>,
    pub(crate) client_ca: String,
    pub(crate) proxy_ca: String,
    pub(crate) proxy_client: KeyCert,
    pub(crate) nodes: Trust,
    /// The CAs of clients and of front proxies that extensions are told; either may be empty.
    pub(crate) published: (String, String),
}

impl Certificates {
    pub(crate) fn read(config: &Config, pki: &Pki) -> Result<Self, StartError> {
        let files = &config.tls;
        let or_own = |given: Option<&PairFiles>, own: &KeyCert| {
            given.map_or_else(|| Ok(own.clone()), read_pair)
        };
        let authorities = |given: Option<&Path>| given.map(read_authorities).transpose();
        let client_ca = authorities(files.client_ca_file.as_deref())?;
        let proxy_ca = authorities(config.authentication.request_header_ca_file.as_deref())?;
        let node_ca = authorities(files.kubelet_ca_file.as_deref())?;
        let own_proxy = pki.front_proxy();
        let lasting =
            |own: &str| if files.is_pki_temporary { String::new() } else { own.to_owned() };
        // Extensions must trust the certificate that they are shown.
        let shown_by = match (&files.proxy_client, &proxy_ca) {
            (None, _) if !files.is_pki_temporary => own_proxy.ca_pem.clone(),
            (_, Some(given)) => given.clone(),
            (_, None) => lasting(&own_proxy.ca_pem),
        };
        let loopback = files.has_own_clients.then(|| pki.node_serving(LOOPBACK_NAME, &[]));
        Ok(Self {
            serving: or_own(files.serving.as_ref(), pki.serving())?,
            loopback: loopback.transpose()?,
            published: (client_ca.clone().unwrap_or_else(|| lasting(pki.ca_pem())), shown_by),
            client_ca: match client_ca {
                Some(given) if files.has_own_clients => format!("{given}\n{}", pki.ca_pem()),
                Some(given) => given,
                None => pki.client_ca_pem().to_owned(),
            },
            proxy_ca: proxy_ca.unwrap_or_else(|| own_proxy.ca_pem.clone()),
            proxy_client: or_own(files.proxy_client.as_ref(), &own_proxy.client)?,
            nodes: Trust {
                takes_any: node_ca.is_none() && files.is_pki_temporary,
                authorities: node_ca.unwrap_or_else(|| pki.ca_pem().to_owned()).into(),
                identity: Some(or_own(files.kubelet_client.as_ref(), pki.kubelet_client())?),
            },
        })
    }
}

fn read(path: &Path) -> Result<String, BadConfiguration> {
    kijabi_common::config_text::read(path).map_err(|error| bad(path, &error))
}

fn read_authorities(path: &Path) -> Result<String, BadConfiguration> {
    let pem = read(path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let all = all.map_err(|error| bad(path, &error))?;
    if all.is_empty() || all.iter().any(|der| x509_parser::parse_x509_certificate(der).is_err()) {
        return Err(bad(path, &"it is not a list of certificates in PEM"));
    }
    Ok(pem)
}

fn read_pair((cert, key): &PairFiles) -> Result<KeyCert, BadConfiguration> {
    let pair = KeyCert { cert_pem: read_authorities(cert)?, key_pem: read(key)? };
    let why = |error| bad(key, &format!("it is not the key of {}: {error}", cert.display()));
    tls::certified(&pair).map_err(why)?;
    Ok(pair)
}
