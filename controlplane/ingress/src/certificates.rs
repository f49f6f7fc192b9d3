//! Which certificate a client is shown: those of the Secrets that Ingresses name, by host.
//!
//! Owns: reading them, and one of its own for everybody else, which nobody will trust. A Secret that
//! holds no usable certificate is told of in the log and passed over.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use kijabi_client::{Cache, Key};
use parking_lot::RwLock;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// Certificates by host name; those of `*.example.org` stand for one label more.
type ByHost = BTreeMap<String, Arc<CertifiedKey>>;

/// What was read of each Secret, with its version.
type Read = BTreeMap<Key, (String, Option<Arc<CertifiedKey>>)>;

/// What is shown to clients.
#[derive(Debug)]
pub(crate) struct Certificates {
    by_host: RwLock<Arc<ByHost>>,
    read: RwLock<Read>,
    own: Arc<CertifiedKey>,
}

// === impl Certificates ===

impl Certificates {
    pub(crate) fn new() -> Result<Arc<Self>, crate::Error> {
        let own = rcgen::generate_simple_self_signed(["ingress.invalid".to_owned()])
            .map_err(|error| crate::Error::Certificate(error.to_string()))?;
        let own = certified(own.cert.pem().as_bytes(), own.signing_key.serialize_pem().as_bytes());
        let own = own.map_err(crate::Error::Certificate)?;
        Ok(Arc::new(Self { by_host: RwLock::default(), read: RwLock::default(), own }))
    }

    /// Takes what the Ingresses name from now on; the first one has a host.
    pub(crate) fn follow<'a>(
        &self,
        ingresses: impl IntoIterator<Item = &'a Ingress>,
        secrets: &Cache<Secret>,
    ) {
        let (mut by_host, mut read) = (ByHost::new(), Read::new());
        for ingress in ingresses {
            let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
            let Some(spec) = &ingress.spec else { continue };
            for tls in spec.tls.iter().flatten() {
                let Some(name) = &tls.secret_name else { continue };
                let key = Key::new(namespace, name);
                let Some(certificate) = self.certificate(&key, secrets, &mut read) else {
                    continue;
                };
                let named = tls.hosts.iter().flatten().cloned();
                let mut hosts: Vec<String> = named.collect();
                if hosts.is_empty() {
                    let rules = spec.rules.iter().flatten();
                    hosts = rules.map(|rule| rule.host.clone().unwrap_or_default()).collect();
                }
                for host in hosts {
                    let host = host.to_ascii_lowercase();
                    by_host.entry(host).or_insert_with(|| certificate.clone());
                }
            }
        }
        *self.by_host.write() = Arc::new(by_host);
        *self.read.write() = read;
    }

    fn certificate(
        &self,
        key: &Key,
        secrets: &Cache<Secret>,
        read: &mut Read,
    ) -> Option<Arc<CertifiedKey>> {
        let secret = secrets.get(key)?;
        let version = secret.metadata.resource_version.clone().unwrap_or_default();
        let known = self.read.read().get(key).filter(|(seen, _)| *seen == version).cloned();
        let (_, certificate) = read.entry(key.clone()).or_insert_with(|| {
            known.unwrap_or_else(|| {
                let certificate = of_secret(&secret);
                if let Err(error) = &certificate {
                    tracing::warn!(secret = %key, error, "no certificate for an Ingress");
                }
                (version, certificate.ok())
            })
        });
        certificate.clone()
    }

    /// The certificate for a host; any name is as good as none for one that nobody has.
    fn find(&self, host: Option<&str>) -> Arc<CertifiedKey> {
        let by_host = self.by_host.read().clone();
        let host = host.unwrap_or_default().to_ascii_lowercase();
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let found =
            by_host.get(&host).or_else(|| by_host.get(&wildcard?)).or_else(|| by_host.get(""));
        found.unwrap_or(&self.own).clone()
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.find(hello.server_name()))
    }
}

fn of_secret(secret: &Secret) -> Result<Arc<CertifiedKey>, String> {
    let field = |name: &str| {
        let value = secret.data.as_ref().and_then(|data| data.get(name));
        value.map(|value| value.0.as_slice()).ok_or_else(|| format!("it has no {name}"))
    };
    certified(field("tls.crt")?, field("tls.key")?)
}

fn certified(cert_pem: &[u8], key_pem: &[u8]) -> Result<Arc<CertifiedKey>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert_pem).collect();
    let chain = chain.map_err(|error| format!("tls.crt: {error}"))?;
    if chain.is_empty() {
        return Err("tls.crt has no certificate".to_owned());
    }
    let key =
        PrivateKeyDer::from_pem_slice(key_pem).map_err(|error| format!("tls.key: {error}"))?;
    let key = any_supported_type(&key).map_err(|error| format!("tls.key: {error}"))?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {}
        Err(error) => return Err(error.to_string()),
    }
    Ok(Arc::new(certified))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn secret(name: &str, host: &str) -> Secret {
        let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        let (cert, key) = (made.cert.pem(), made.signing_key.serialize_pem());
        let data = json!({"tls.crt": cert, "tls.key": key});
        let mut secret: Secret =
            serde_json::from_value(json!({"metadata": {"name": name, "namespace": "a"}})).unwrap();
        let bytes = |text: &serde_json::Value| {
            k8s_openapi::ByteString(text.as_str().unwrap().as_bytes().to_vec())
        };
        let fields = data.as_object().unwrap().iter();
        secret.data = Some(fields.map(|(name, text)| (name.clone(), bytes(text))).collect());
        secret
    }

    #[test]
    fn each_host_has_its_certificate() {
        let secrets = Cache::<Secret>::new(&[]);
        for (name, host) in [("one", "one.example"), ("wild", "*.example")] {
            secrets.upsert(secret(name, host));
        }
        let mut broken = secret("broken", "x");
        broken.data.as_mut().unwrap().remove("tls.key");
        secrets.upsert(broken);
        let ingress: Ingress = serde_json::from_value(json!({"metadata": {"namespace": "a"}, "spec": {
            "rules": [{"host": "broken.example"}],
            "tls": [{"hosts": ["One.example"], "secretName": "one"}, {"secretName": "broken"},
                {"hosts": ["*.example"], "secretName": "wild"}, {"hosts": ["x"], "secretName": "no"}]}}))
        .unwrap();
        let certificates = Certificates::new().unwrap();
        certificates.follow([&ingress], &secrets);
        let shown = |host: Option<&str>| certificates.find(host).cert[0].to_vec();
        let own = certificates.own.cert[0].to_vec();
        assert_ne!(shown(Some("one.example")), shown(Some("two.example")));
        assert_eq!(shown(Some("two.example")), shown(Some("broken.example")));
        for nobody in [Some("a.two.example"), Some("x"), None] {
            assert_eq!(shown(nobody), own, "{nobody:?}");
        }
        certificates.follow([], &secrets);
        assert_eq!(shown(Some("one.example")), own);
    }
}
