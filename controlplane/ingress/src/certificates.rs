//! Selects the TLS certificate by SNI, from the Secrets that Ingresses reference.
//!
//! Other hosts get a self-signed one. A Secret of any type works if it has `tls.crt` and `tls.key`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{Ingress, IngressSpec};
use kijabi_client::{Cache, Key};
use parking_lot::RwLock;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;

use crate::claims::wildcard;
use crate::failure::Problem;
use crate::routes::Routes;

const OWN_NAME: &str = "Kijabi Ingress default certificate";

/// Certificates by host name; `*.example.org` matches one label.
type ByHost = BTreeMap<String, Arc<CertifiedKey>>;

/// Host names, each with a namespace that wants TLS for it.
type Wishes = BTreeMap<String, String>;

/// Each parsed Secret, with its resource version.
type Read = BTreeMap<Key, (String, Result<Arc<CertifiedKey>, String>)>;

/// Why a certificate applies to a host, in order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// `tls.hosts` has the host.
    Listed,
    /// Its Ingress has a rule for the host, and it is valid for that host or lists none.
    OfIngress,
    /// It is listed for the host's wildcard in the namespace of such an Ingress.
    OfNamespace,
}

/// The certificate resolver.
#[derive(Debug)]
pub(crate) struct Certificates {
    by_host: RwLock<Arc<ByHost>>,
    /// The hosts of Ingresses with a `tls` section, whether or not a certificate could be read.
    tls_hosts: RwLock<Wishes>,
    /// The hosts of `by_host`.
    certified: RwLock<Wishes>,
    read: RwLock<Read>,
    own: Arc<CertifiedKey>,
}

impl Certificates {
    pub(crate) fn new() -> Result<Arc<Self>, crate::Error> {
        let make = || -> Result<(String, String), rcgen::Error> {
            let mut params = rcgen::CertificateParams::new(["ingress.invalid".to_owned()])?;
            params.distinguished_name.push(rcgen::DnType::CommonName, OWN_NAME);
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
        };
        let (cert, key) = make().map_err(|error| crate::Error::Certificate(error.to_string()))?;
        let own = certified(cert.as_bytes(), key.as_bytes());
        let own = own.map_err(crate::Error::Certificate)?;
        let (by_host, tls_hosts, certified, read) = Default::default();
        Ok(Arc::new(Self { by_host, tls_hosts, certified, read, own }))
    }

    /// Rebuilds the table from the Ingresses. A host gets the first certificate with the best
    /// [`Claim`].
    pub(crate) fn follow<'a>(
        &self,
        ingresses: impl IntoIterator<Item = &'a Ingress>,
        secrets: &Cache<Secret>,
        routes: &Routes,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        let (mut claims, mut served, mut read) = (Vec::new(), Vec::new(), Read::new());
        let (mut listed, mut tls_hosts) = (BTreeMap::new(), Wishes::new());
        for ingress in ingresses {
            let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
            let Some(spec) = &ingress.spec else { continue };
            let hosts = hosts_of(spec);
            if spec.tls.as_ref().is_some_and(|it| !it.is_empty()) {
                for host in hosts.iter().filter(|it| !it.is_empty() && routes.admits(it, namespace))
                {
                    tls_hosts.entry(host.clone()).or_insert_with(|| namespace.to_owned());
                }
            }
            // Of each name only the Ingress's first certificate counts.
            let (mut covered, mut parsed, mut unnamed) = (ByHost::new(), BTreeSet::new(), None);
            for tls in spec.tls.iter().flatten() {
                let Some(name) = tls.secret_name.as_ref().filter(|it| !it.is_empty()) else {
                    continue;
                };
                let key = Key::new(namespace, name);
                let certificate = match self.certificate(&key, secrets, &mut read) {
                    Ok(certificate) => certificate,
                    Err(error) => {
                        let message = format!("No certificate from Secret {key}: {error}");
                        problems.push(Problem::new(&Key::of(ingress), "BadCertificate", message));
                        continue;
                    }
                };
                for host in tls.hosts.iter().flatten().map(|it| it.to_ascii_lowercase()) {
                    listed.entry((namespace, host.clone())).or_insert_with(|| certificate.clone());
                    claims.push((Claim::Listed, namespace, host, certificate.clone()));
                }
                if parsed.insert(key) {
                    for name in names_in(&certificate).unwrap_or_default() {
                        covered.entry(name).or_insert_with(|| certificate.clone());
                    }
                }
                if tls.hosts.as_ref().is_none_or(Vec::is_empty) {
                    unnamed.get_or_insert(certificate);
                }
            }
            for host in hosts {
                let found = covered.get(&host).or_else(|| covered.get(&wildcard(&host)?));
                match found.or(unnamed.as_ref()) {
                    Some(it) => claims.push((Claim::OfIngress, namespace, host, it.clone())),
                    None => served.push((namespace, host)),
                }
            }
        }
        claims.extend(served.into_iter().filter_map(|(namespace, host)| {
            let certificate = listed.get(&(namespace, wildcard(&host)?))?.clone();
            Some((Claim::OfNamespace, namespace, host, certificate))
        }));
        *self.tls_hosts.write() = tls_hosts;
        *self.read.write() = read;
        self.assign(claims, routes);
        problems
    }

    fn assign(&self, mut claims: Vec<(Claim, &str, String, Arc<CertifiedKey>)>, routes: &Routes) {
        claims.sort_by_key(|it| it.0);
        let (mut by_host, mut certified) = (ByHost::new(), Wishes::new());
        for (_, namespace, host, certificate) in claims {
            if routes.admits(&host, namespace) {
                certified.entry(host.clone()).or_insert_with(|| namespace.to_owned());
                by_host.entry(host).or_insert(certificate);
            }
        }
        *self.by_host.write() = Arc::new(by_host);
        *self.certified.write() = certified;
    }

    fn certificate(
        &self,
        key: &Key,
        secrets: &Cache<Secret>,
        read: &mut Read,
    ) -> Result<Arc<CertifiedKey>, String> {
        let secret = secrets.get(key).ok_or("it does not exist")?;
        let version = secret.metadata.resource_version.clone().unwrap_or_default();
        let known = self.read.read().get(key).filter(|(seen, _)| *seen == version).cloned();
        let (_, certificate) = read
            .entry(key.clone())
            .or_insert_with(|| known.unwrap_or_else(|| (version, of_secret(&secret))));
        certificate.clone()
    }

    /// The certificate that an Ingress gives a host.
    fn of_host(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let by_host = self.by_host.read().clone();
        let found = by_host.get(host).or_else(|| by_host.get(&wildcard(host)?));
        found.or_else(|| by_host.get("")).cloned()
    }

    /// Whether a host has a certificate that its owner has chosen or admitted.
    pub(crate) fn is_certified(&self, host: &str, routes: &Routes) -> bool {
        applies(&self.certified.read(), host, routes)
    }

    /// Whether a host is meant to be reached by HTTPS, if only with the default certificate.
    pub(crate) fn expects_tls(&self, host: &str, routes: &Routes) -> bool {
        applies(&self.tls_hosts.read(), host, routes) || self.is_certified(host, routes)
    }

    fn find(&self, host: Option<&str>) -> Arc<CertifiedKey> {
        let host = host.unwrap_or_default().to_ascii_lowercase();
        self.of_host(&host).unwrap_or_else(|| self.own.clone())
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.find(hello.server_name()))
    }
}

/// Another namespace's wildcard, or a rule without a host, does not speak for a host's owner.
fn applies(wishes: &Wishes, host: &str, routes: &Routes) -> bool {
    let of_wildcard = || wishes.get(&wildcard(host)?);
    wishes.contains_key(host)
        || of_wildcard().is_some_and(|namespace| routes.admits(host, namespace))
        || wishes.contains_key("") && !routes.has_owner(host)
}

fn hosts_of(spec: &IngressSpec) -> BTreeSet<String> {
    let rules = spec.rules.iter().flatten();
    rules.map(|it| it.host.as_deref().unwrap_or_default().to_ascii_lowercase()).collect()
}

fn names_in(certificate: &CertifiedKey) -> Option<Vec<String>> {
    let (_, leaf) = x509_parser::parse_x509_certificate(certificate.cert.first()?).ok()?;
    let all = &leaf.subject_alternative_name().ok()??.value.general_names;
    let names = all.iter().filter_map(|it| match it {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    Some(names.collect())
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
    let leaf = chain.first().ok_or("tls.crt has no certificate")?;
    let key =
        PrivateKeyDer::from_pem_slice(key_pem).map_err(|error| format!("tls.key: {error}"))?;
    let key = any_supported_type(&key).map_err(|error| format!("tls.key: {error}"))?;
    // The check of rustls itself refuses version 1 certificates.
    let (_, leaf) =
        x509_parser::parse_x509_certificate(leaf).map_err(|error| format!("tls.crt: {error}"))?;
    if key.public_key().is_some_and(|public| *public != *leaf.public_key().raw) {
        return Err("tls.key is not the key of the first certificate in tls.crt".to_owned());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{compiled, routes_of};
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
        let problems = certificates.follow([&ingress], &secrets, &Routes::default());
        let messages: Vec<_> = problems.iter().map(|it| it.message.as_str()).collect();
        let broken = "No certificate from Secret a/broken: it has no tls.key";
        assert_eq!(messages, [broken, "No certificate from Secret a/no: it does not exist"]);
        let shown = |host: Option<&str>| certificates.find(host).cert[0].to_vec();
        let own = certificates.own.cert[0].to_vec();
        assert_ne!(shown(Some("one.example")), shown(Some("two.example")));
        assert_eq!(shown(Some("two.example")), shown(Some("broken.example")));
        for nobody in [Some("a.two.example"), Some("x"), None] {
            assert_eq!(shown(nobody), own, "{nobody:?}");
        }
        certificates.follow([], &secrets, &Routes::default());
        assert_eq!(shown(Some("one.example")), own);
    }

    #[test]
    fn only_a_hosts_owner_makes_it_expect_tls() {
        let secrets = Cache::<Secret>::new(&[]);
        secrets.upsert(secret("any", "*.example"));
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!({"paths": [{"pathType": "Prefix", "path": "/", "backend": backend}]});
        let plain = json!({"metadata": {"namespace": "b", "name": "plain"},
            "spec": {"rules": [{"host": "plain.example", "http": paths}]}});
        for host in ["", "*.example"] {
            let other = json!({"metadata": {"namespace": "a", "name": "other"},
                "spec": {"rules": [{"host": host, "http": paths}], "tls": [{"secretName": "any"}]}});
            let routes = routes_of(&[&plain, &other].map(|it| compiled(it.clone(), &secrets)));
            let all = [&plain, &other].map(|it| serde_json::from_value(it.clone()).unwrap());
            let certificates = Certificates::new().unwrap();
            certificates.follow(&all, &secrets, &routes);
            assert!(!certificates.expects_tls("plain.example", &routes), "{host}");
            assert!(certificates.is_certified("own.example", &routes), "{host}");
        }
    }

    #[test]
    fn the_key_of_another_certificate_is_refused() {
        let mut mixed = secret("mixed", "x");
        let other = secret("other", "x").data.unwrap().remove("tls.key").unwrap();
        mixed.data.as_mut().unwrap().insert("tls.key".to_owned(), other);
        assert!(of_secret(&mixed).unwrap_err().starts_with("tls.key is not the key"));
    }
}
