//! The server's TLS configuration and client certificate verification.
//!
//! The handshake accepts any client certificate whose key the client holds. Its chain is verified
//! afterwards, so that an untrusted one gets an HTTP 401 instead of a broken connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_model::well_known::CREDENTIAL_ID;
use kijabi_net::tls;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme, SupportedCipherSuite,
};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::X509Certificate;

use crate::backend::outbound::trust::TlsError;
use crate::base::user::PeerIdentity;
use crate::base::user::User;
use crate::config::TlsConfig;
use crate::security::authn::front_proxy::RequestHeaders;
use crate::serve::certificates::{Certificates, LOOPBACK_NAME, certified};

/// The server's side of TLS.
#[derive(Clone, Debug)]
pub(crate) struct ServerTls {
    pub(crate) config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    proxies: Proxies,
}

/// Which certificates are those of front proxies.
#[derive(Clone, Debug)]
struct Proxies {
    verifier: Arc<dyn ClientCertVerifier>,
    headers: Arc<RequestHeaders>,
}

impl ServerTls {
    pub(crate) fn new(
        certificates: &Certificates,
        settings: &TlsConfig,
        headers: &RequestHeaders,
    ) -> Result<Self, TlsError> {
        let provider = provider(&settings.cipher_suites)?;
        let verifier = client_verifier(&certificates.client_ca)?;
        let proxies = Proxies {
            verifier: client_verifier(&certificates.proxy_ca)?,
            headers: Arc::new(headers.clone()),
        };
        let shown = ServingCertificates {
            usual: certified(&certificates.serving)?,
            loopback: certificates.loopback.as_ref().map(certified).transpose()?,
        };
        let newest = [&rustls::version::TLS13];
        let versions = if settings.requires_tls13 { &newest[..] } else { rustls::DEFAULT_VERSIONS };
        let clients = Arc::new(RequestClientCert(verifier.clone()));
        let config = tls::restricted_server(
            (provider, versions),
            Arc::new(shown),
            Some(clients),
            tls::ANY_HTTP,
        )
        .map_err(failed)?;
        Ok(Self { config: Arc::new(config), verifier, proxies })
    }

    /// Verifies the client's certificate chain and returns its identity.
    pub(crate) fn identify(&self, shown: Option<&[CertificateDer<'_>]>) -> PeerIdentity {
        let Some((leaf, intermediates)) = shown.and_then(<[_]>::split_first) else {
            return PeerIdentity::None;
        };
        let now = UnixTime::since_unix_epoch(Duration::from_millis(clock::wall_ms()));
        let Ok((_, cert)) = x509_parser::parse_x509_certificate(leaf) else {
            return PeerIdentity::Refused;
        };
        let own = match self.verifier.verify_client_cert(leaf, intermediates, now) {
            Ok(_) => identity_of(&cert, leaf),
            Err(error) => {
                tracing::debug!(%error, "the client certificate is not signed by the client CA");
                PeerIdentity::Refused
            }
        };
        let Proxies { verifier, headers } = &self.proxies;
        let name = cert.subject().iter_common_name().last().and_then(|name| name.as_str().ok());
        if name.is_some_and(|name| headers.allows(name))
            && verifier.verify_client_cert(leaf, intermediates, now).is_ok()
        {
            return PeerIdentity::Proxy(Box::new(own));
        }
        own
    }
}

/// The serving certificates.
#[derive(Debug)]
struct ServingCertificates {
    usual: Arc<CertifiedKey>,
    loopback: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for ServingCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = self.loopback.as_ref().filter(|_| hello.server_name() == Some(LOOPBACK_NAME));
        Some(own.unwrap_or(&self.usual).clone())
    }
}

/// An error if a server would not start with these `--tls-cipher-suites`.
pub fn check_cipher_suites(names: &[String]) -> Result<(), TlsError> {
    provider(names).map(drop)
}

/// The cryptography with only the named suites of TLS 1.2. As in Go, those of TLS 1.3 always stay.
fn provider(names: &[String]) -> Result<CryptoProvider, TlsError> {
    /// Go's other suites, which are left out as unsafe.
    const LEFT_OUT: [&str; 4] = ["_CBC_SHA", "_CBC_SHA256", "_RC4_128_SHA", "TLS_RSA_WITH_AES_"];
    let mut provider = tls::provider();
    let is = |suite: &SupportedCipherSuite, name: &str| {
        let own = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
        own == name || name.ends_with("POLY1305") && own.starts_with(name)
    };
    for name in names {
        if provider.cipher_suites.iter().any(|suite| is(suite, name)) {
            continue;
        }
        if !name.starts_with("TLS_") || !LEFT_OUT.iter().any(|part| name.contains(part)) {
            return Err(TlsError(format!("cipher suite {name} not supported or doesn't exist")));
        }
        tracing::warn!(suite = name, "--tls-cipher-suites: this suite is never offered");
    }
    provider.cipher_suites.retain(|suite| {
        names.is_empty() || suite.tls13().is_some() || names.iter().any(|name| is(suite, name))
    });
    Ok(provider)
}

/// What a client of the API server needs: trust in our authority, and a certificate of its own.
#[cfg(test)]
pub(crate) fn client_config(
    ca_pem: &str,
    own: Option<&kijabi_pki::KeyCert>,
) -> Result<rustls::ClientConfig, TlsError> {
    let own = own.map(crate::backend::outbound::trust::identity).transpose().map_err(failed)?;
    tls::client(tls::Trust::Bundle(ca_pem.as_bytes()), own, &[]).map_err(failed)
}

/// The common name is the user, each organization a group.
fn identity_of(cert: &X509Certificate<'_>, der: &[u8]) -> PeerIdentity {
    let texts =
        |attributes: &mut dyn Iterator<Item = &x509_parser::x509::AttributeTypeAndValue<'_>>| {
            attributes.map(|a| a.as_str().map(str::to_owned)).collect::<Result<Vec<_>, _>>()
        };
    let subject = cert.subject();
    let (Ok(names), Ok(groups)) =
        (texts(&mut subject.iter_common_name()), texts(&mut subject.iter_organization()))
    else {
        return PeerIdentity::Refused;
    };
    // The last common name counts, as in Go's `pkix.Name`.
    let Some(name) = names.into_iter().next_back().filter(|name| !name.is_empty()) else {
        return PeerIdentity::Refused;
    };
    let fingerprint =
        format!("X509SHA256={}", base16ct::lower::encode_string(&Sha256::digest(der)));
    let extra = BTreeMap::from([(CREDENTIAL_ID.to_owned(), vec![fingerprint])]);
    let user = User { name, groups, extra, ..User::default() };
    PeerIdentity::Verified { user, not_after: cert.validity().not_after.timestamp() }
}

fn client_verifier(ca_pem: &str) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    tls::optional_clients(ca_pem.as_bytes()).map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> TlsError {
    TlsError(error.to_string())
}

/// Asks for a client certificate and checks that the client holds its key, no more.
#[derive(Debug)]
struct RequestClientCert(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for RequestClientCert {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        // `ServerTls::identify` verifies the chain after the handshake.
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use kijabi_pki::{Pki, PkiOptions};

    use super::*;

    fn certs(pem: &str) -> Vec<CertificateDer<'static>> {
        tls::certificates(pem.as_bytes()).unwrap()
    }

    #[test]
    fn cipher_suites_have_the_names_that_go_gives_them() {
        let offered = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let suites = provider(&names).map_err(|error| error.to_string())?.cipher_suites;
            let old = suites.iter().filter(|suite| suite.tls13().is_none());
            Ok::<_, String>(old.filter_map(|suite| suite.suite().as_str()).collect::<Vec<_>>())
        };
        let names = [
            "TLS_AES_128_GCM_SHA256",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_RSA_WITH_AES_256_GCM_SHA384",
        ];
        assert_eq!(offered(&names).unwrap(), ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
        assert!(offered(&["TLS_TYPO"]).unwrap_err().contains("TLS_TYPO"));
    }

    #[test]
    fn our_own_client_certificates_name_a_user_and_others_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let ours = Pki::ensure(&dir.path().join("a"), &PkiOptions::default()).unwrap();
        let foreign = Pki::ensure(&dir.path().join("b"), &PkiOptions::default()).unwrap();
        let headers = RequestHeaders::default();
        let config = crate::Config::default();
        let certificates = Certificates::read(&config, &ours).unwrap();
        let tls = ServerTls::new(&certificates, &config.tls, &headers).unwrap();

        let admin = ours.client("kubernetes-admin", Some("system:masters")).unwrap();
        let PeerIdentity::Verified { user, .. } = tls.identify(Some(&certs(&admin.cert_pem)))
        else {
            panic!("our admin was refused")
        };
        assert_eq!(
            (user.name.as_str(), user.groups),
            ("kubernetes-admin", vec!["system:masters".into()])
        );

        // Same names, same form, another authority's key.
        let fake = foreign.client("kubernetes-admin", Some("system:masters")).unwrap();
        assert_eq!(tls.identify(Some(&certs(&fake.cert_pem))), PeerIdentity::Refused);
        // Ours, but for serving.
        let serving = certs(&ours.serving().cert_pem);
        assert_eq!(tls.identify(Some(&serving)), PeerIdentity::Refused);
        assert_eq!(tls.identify(None), PeerIdentity::None);
    }
}
