//! Loads the server's certificates and CAs from the files in its flags, or else from its PKI
//! directory.

use std::path::Path;
use std::sync::Arc;

use kijabi_pki::{KeyCert, Pki};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::CertifiedKey;

use crate::backend::outbound::trust::{TlsError, Trust, identity};
use crate::base::configuration::{BadConfiguration, bad};
use crate::config::Config;
use crate::config::PairFiles;
use crate::serve::start_error::StartError;

/// The SNI name that selects a serving certificate from the server's own CA, for the kubeconfigs
/// that it generates.
pub const LOOPBACK_NAME: &str = "apiserver-loopback-client";

/// Certificates and CA bundles in PEM.
#[derive(Clone, Debug)]
pub(crate) struct Certificates {
    pub(crate) serving: KeyCert,
    /// The certificate for [`LOOPBACK_NAME`].
    pub(crate) loopback: Option<KeyCert>,
    pub(crate) client_ca: String,
    pub(crate) proxy_ca: String,
    pub(crate) proxy_client: KeyCert,
    pub(crate) nodes: Trust,
    /// The client CA and front proxy CA to publish for extension servers. Either may be empty.
    pub(crate) published: (String, String),
}

impl Certificates {
    // Differs from Kubernetes: the files are read at the start only.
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
        let unless_temporary =
            |own: &str| if files.is_pki_temporary { String::new() } else { own.to_owned() };
        // The published CA must be that of the proxy client certificate.
        let published_proxy_ca = match (&files.proxy_client, &proxy_ca) {
            (None, _) if !files.is_pki_temporary => own_proxy.ca_pem.clone(),
            (_, Some(given)) => given.clone(),
            (_, None) => unless_temporary(&own_proxy.ca_pem),
        };
        let loopback = files.has_own_clients.then(|| pki.node_serving(LOOPBACK_NAME, &[]));
        Ok(Self {
            serving: or_own(files.serving.as_ref(), pki.serving())?,
            loopback: loopback.transpose()?,
            published: (
                client_ca.clone().unwrap_or_else(|| unless_temporary(pki.ca_pem())),
                published_proxy_ca,
            ),
            client_ca: match client_ca {
                Some(given) if files.has_own_clients => format!("{given}\n{}", pki.ca_pem()),
                Some(given) => given,
                None => pki.client_ca_pem().to_owned(),
            },
            proxy_ca: proxy_ca.unwrap_or_else(|| own_proxy.ca_pem.clone()),
            proxy_client: or_own(files.proxy_client.as_ref(), &own_proxy.client)?,
            nodes: Trust {
                skip_verify: node_ca.is_none() && files.is_pki_temporary,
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
    certified(&pair).map_err(why)?;
    Ok(pair)
}

/// A certificate with its key, if they belong together.
pub(crate) fn certified(pair: &KeyCert) -> Result<Arc<CertifiedKey>, TlsError> {
    identity(pair).map(|identity| identity.0).map_err(|error| TlsError(error.to_string()))
}
