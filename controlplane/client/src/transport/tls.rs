//! The TLS settings of a kubeconfig. kube's own refuse certificates that kubectl accepts.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper_rustls::{DefaultServerNameResolver, FixedServerNameResolver, ResolveServerName};
use kijabi_net::tls::{self, Identity, Trust};
use kube::config::AuthInfo;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use secrecy::ExposeSecret as _;
use tower::BoxError;

/// Trusts the cluster's CAs and presents `identity`.
pub fn settings(
    config: &kube::Config,
    identity: Option<Identity>,
) -> Result<ClientConfig, tls::Error> {
    match &config.root_cert {
        _ if config.accept_invalid_certs => tls::client(Trust::Anyone, identity, &[]),
        None => tls::client(Trust::System, identity, &[]),
        Some(all) => {
            let bundle: Vec<_> = all.iter().map(|it| CertificateDer::from(it.as_slice())).collect();
            tls::client_trusting(&bundle, identity, &[])
        }
    }
}

/// The name that the server's certificate must have.
pub fn server_names(
    config: &kube::Config,
) -> Result<Arc<dyn ResolveServerName + Send + Sync>, BoxError> {
    let Some(name) = config.tls_server_name.clone().filter(|name| !name.is_empty()) else {
        return Ok(Arc::new(DefaultServerNameResolver::default()));
    };
    let name = name.try_into().map_err(|error| format!("tls-server-name: {error}"))?;
    Ok(Arc::new(FixedServerNameResolver::new(name)))
}

/// The user's client certificate, if it has one.
pub fn identity(user: &AuthInfo) -> Result<Option<Identity>, BoxError> {
    let (data, file) =
        (user.client_certificate_data.as_deref(), user.client_certificate.as_deref());
    let Some(chain) = content("client-certificate", data, file)? else { return Ok(None) };
    let data = user.client_key_data.as_ref().map(|it| it.expose_secret());
    let key = content("client-key", data, user.client_key.as_deref())?;
    let key = key.ok_or("a client certificate needs client-key or client-key-data")?;
    let identity = Identity::from_pem(&chain, &key);
    Ok(Some(identity.map_err(|error| format!("the client certificate or its key: {error}"))?))
}

/// As in Go, an empty field is an absent one, and base64 may have several lines.
fn content(
    field: &str,
    data: Option<&str>,
    file: Option<&str>,
) -> Result<Option<Vec<u8>>, BoxError> {
    if let Some(data) = data.filter(|data| !data.is_empty()) {
        let decoded = STANDARD.decode(data.replace(['\r', '\n'], ""));
        return Ok(Some(decoded.map_err(|_| format!("{field}-data is not base64"))?));
    }
    let file = file.filter(|file| !file.is_empty());
    Ok(file.map(|file| tls::read(file.as_ref())).transpose()?)
}
