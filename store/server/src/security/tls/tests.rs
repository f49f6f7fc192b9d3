//! Tests which certificates are accepted from clients and servers. Unless noted, etcd 3.4 and 3.6
//! do the same.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose as Usage,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, date_time_ymd,
};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// A directory of generated certificates.
struct Pki {
    dir: tempfile::TempDir,
    issuers: BTreeMap<&'static str, Issuer<'static, KeyPair>>,
}

fn as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

/// The openssl command for a version 1 certificate. Newer releases make one only on request.
fn sign_version_1() -> &'static str {
    let help = Command::new("openssl").args(["req", "-help"]).output().unwrap();
    let knows = String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).contains("-x509v1");
    if knows { "req -x509v1 -config /dev/null" } else { "x509 -req" }
}

impl Pki {
    fn new() -> Self {
        let mut pki = Self { dir: tempfile::tempdir().unwrap(), issuers: BTreeMap::new() };
        pki.issue("ca", "", |params| {
            as_ca(params);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        });
        pki
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Issues a localhost certificate, signed by `issuer` or by itself.
    fn issue(
        &mut self,
        name: &'static str,
        issuer: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) {
        self.issue_with_key(name, issuer, KeyPair::generate().unwrap(), change);
    }

    fn issue_with_key(
        &mut self,
        name: &'static str,
        issuer: &str,
        key: KeyPair,
        change: impl FnOnce(&mut CertificateParams),
    ) {
        let mut params = CertificateParams::new(["127.0.0.1".into(), "localhost".into()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let certificate = match self.issuers.get(issuer) {
            Some(issuer) => params.signed_by(&key, issuer),
            None => params.self_signed(&key),
        };
        std::fs::write(self.file(&format!("{name}.crt")), certificate.unwrap().pem()).unwrap();
        std::fs::write(self.file(&format!("{name}.key")), key.serialize_pem()).unwrap();
        self.issuers.insert(name, Issuer::new(params, key));
    }

    fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        let output =
            command.args(arguments.split_whitespace()).current_dir(self.dir.path()).output();
        let output = output.unwrap();
        assert!(
            output.status.success(),
            "{arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// A self-signed CA certificate, as `openssl req -x509` makes it.
    fn openssl_self_signed(&self, name: &str, more: &str) {
        self.openssl(&format!(
            "req -x509 -nodes -days 99 -subj /CN={name} -keyout {name}.key -out {name}.crt {more}"
        ));
    }

    /// A certificate that openssl signs with `ca`, as in most tutorials: X.509 version 1, unless it
    /// has extensions.
    fn openssl_signed(&self, name: &str, key: &str, more: &str) {
        let (subject, ca) = (format!("/CN={name}"), "-CA ca.crt -CAkey ca.key -CAcreateserial");
        self.openssl(&format!(
            "req -new -nodes -newkey {key} -subj {subject} -keyout {name}.key -out {name}.csr"
        ));
        self.openssl(&format!("x509 -req -in {name}.csr {ca} -days 99 -out {name}.crt {more}"));
    }

    /// Concatenates files.
    fn concat(&self, names: &[&str], into: &str) {
        let all = names.iter().map(|name| std::fs::read(self.file(name)).unwrap());
        std::fs::write(self.file(into), all.collect::<Vec<_>>().concat()).unwrap();
    }

    /// Settings with the certificate `name` and the CA file `trusted`.
    fn tls_files(&self, name: &str, trusted: Option<&str>) -> TlsFiles {
        let (cert, key) = (self.file(&format!("{name}.crt")), self.file(&format!("{name}.key")));
        TlsFiles {
            cert_file: Some(cert),
            key_file: Some(key),
            client_cert_auth: trusted.is_some(),
            trusted_ca_file: trusted.map(|name| self.file(name)),
            ..TlsFiles::default()
        }
    }
}

/// Leaves the parameters unchanged.
fn defaults(_: &mut CertificateParams) {}

/// Returns whether the server accepted the client, and the client's error.
async fn handshake(server: &TlsFiles, client: &TlsFiles, version: TlsVersion) -> (bool, String) {
    let limits = TlsLimits { max_version: Some(version), ..TlsLimits::default() };
    let nowhere = Path::new("/nonexistent");
    let server = ServerTls::new(Side::Client, server, &limits, nowhere, &[]).unwrap();
    let client = ClientTls::new(client, &limits, nowhere, &[]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = async {
        let (stream, remote) = listener.accept().await.unwrap();
        accept(&server, stream, Some(remote), &Handshakes::default()).await.is_some()
    };
    let connecting = async {
        let result =
            client.handshake("127.0.0.1", TcpStream::connect(address).await.unwrap()).await;
        result.err().map(|error: io::Error| error_message(&error)).unwrap_or_default()
    };
    tokio::join!(serving, connecting)
}

/// A certificate's name, and whether it is accepted from a client and from a server.
const TABLE: &[(&str, bool, bool)] = &[
    ("p256", true, true),
    ("p384", true, true),
    ("ed25519", true, true),
    ("rsa", true, true),
    // As `openssl req -x509` and `openssl x509 -req` make them.
    ("own", true, true),
    ("own-without-names", true, false),
    ("version-1", true, false),
    ("authority", true, true),
    ("authority-for-servers", false, true),
    ("without-names", true, false),
    ("wildcard", true, false),
    ("elsewhere", true, false),
    ("for-servers", false, true),
    ("for-clients", true, false),
    ("for-anything", true, true),
    ("for-code", false, false),
    ("odd-extension", false, false),
    ("expired", false, false),
    ("not-yet", false, false),
    ("of-expired", false, false),
    ("of-version-1", true, true),
    ("of-one-that-must-not-sign", false, false),
    // Leaf certificates in the CA file: self-signed, and signed by an untrusted CA.
    ("pinned", true, true),
    ("pinned-of-stranger", true, true),
    ("of-pinned", false, false),
    ("of-stranger", false, false),
    ("below", true, true),
    ("below-alone", false, false),
    ("below-authority", true, true),
    ("too-far-below", false, false),
    ("below-one-for-code", false, false),
    ("sha-1", false, false),
    ("ecdsa-sha-512", true, true),
    ("p521", true, true),
    ("of-p521", true, true),
];

fn issue_all(pki: &mut Pki) {
    let f = pki;
    f.issue("p256", "ca", defaults);
    f.issue_with_key(
        "p384",
        "ca",
        KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap(),
        defaults,
    );
    f.issue_with_key("ed25519", "ca", KeyPair::generate_for(&PKCS_ED25519).unwrap(), defaults);
    f.openssl_self_signed("own", "-newkey rsa:2048 -addext subjectAltName=IP:127.0.0.1");
    f.openssl_self_signed("own-without-names", "-newkey rsa:2048");
    f.openssl_signed("version-1", "rsa:2048", "");
    std::fs::write(f.file("names"), "subjectAltName=IP:127.0.0.1").unwrap();
    f.openssl_signed("rsa", "rsa:2048", "-extfile names");
    f.openssl_signed("sha-1", "rsa:2048", "-sha1 -extfile names");
    f.openssl_signed("ecdsa-sha-512", "rsa:2048", "-sha512 -extfile names");
    f.openssl_self_signed(
        "p521",
        "-newkey ec -pkeyopt ec_paramgen_curve:P-521 -addext subjectAltName=IP:127.0.0.1",
    );
    f.openssl_signed("of-p521", "rsa:2048", "-extfile names -CA p521.crt -CAkey p521.key");
    f.issue("authority", "ca", as_ca);
    f.issue("authority-for-servers", "ca", |params| {
        as_ca(params);
        params.extended_key_usages = vec![Usage::ServerAuth];
    });
    f.issue("without-names", "ca", |params| {
        params.subject_alt_names.clear();
        params.distinguished_name.push(DnType::CommonName, "127.0.0.1");
    });
    let names = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        CertificateParams::new(names).unwrap().subject_alt_names
    };
    f.issue("wildcard", "ca", |params| params.subject_alt_names = names(&["*.example.com"]));
    f.issue("elsewhere", "ca", |params| params.subject_alt_names = names(&["10.1.2.3"]));
    for (name, usage) in [
        ("for-servers", Usage::ServerAuth),
        ("for-clients", Usage::ClientAuth),
        ("for-anything", Usage::Any),
        ("for-code", Usage::CodeSigning),
    ] {
        f.issue(name, "ca", |params| params.extended_key_usages = vec![usage]);
    }
    f.issue("odd-extension", "ca", |params| {
        let mut unusual = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        unusual.set_criticality(true);
        params.custom_extensions.push(unusual);
    });
    let expired = |params: &mut CertificateParams| params.not_after = date_time_ymd(2020, 1, 1);
    f.issue("expired", "ca", expired);
    f.issue("not-yet", "ca", |params| params.not_before = date_time_ymd(2900, 1, 1));
    f.issue("expired-ca", "", |params| {
        as_ca(params);
        expired(params);
    });
    f.issue("of-expired", "expired-ca", defaults);
    issue_chains(f);
}

/// Issues the certificates that test chain building.
fn issue_chains(f: &mut Pki) {
    f.issue("no-signer", "", |params| {
        as_ca(params);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    });
    f.issue("of-one-that-must-not-sign", "no-signer", defaults);
    f.issue("pinned", "", defaults);
    f.issue("of-pinned", "pinned", defaults);
    f.issue("stranger", "", as_ca);
    f.issue("pinned-of-stranger", "stranger", defaults);
    f.issue("of-stranger", "stranger", defaults);
    f.issue("between", "ca", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    });
    f.issue("below", "between", defaults);
    f.concat(&["below.crt"], "below-alone.crt");
    f.concat(&["below.key"], "below-alone.key");
    f.concat(&["below.crt", "between.crt"], "below.crt");
    f.issue("below-authority", "between", as_ca);
    f.concat(&["below-authority.crt", "between.crt"], "below-authority.crt");
    f.issue("between-2", "between", as_ca);
    f.issue("too-far-below", "between-2", as_ca);
    f.concat(&["too-far-below.crt", "between-2.crt", "between.crt"], "too-far-below.crt");
    f.issue("between-for-code", "ca", |params| {
        as_ca(params);
        params.extended_key_usages = vec![Usage::CodeSigning];
    });
    f.issue("below-one-for-code", "between-for-code", defaults);
    f.concat(&["below-one-for-code.crt", "between-for-code.crt"], "below-one-for-code.crt");
    // A version 1 CA: webpki parses what it signs, but not the CA itself.
    f.openssl("req -new -key p256.key -subj /CN=old -out old.csr");
    f.openssl(&format!("{} -in old.csr -key p256.key -days 99 -out old.crt", sign_version_1()));
    f.openssl("req -new -nodes -newkey rsa:2048 -subj /CN=n -keyout of-version-1.key -out n.csr");
    f.openssl(
        "x509 -req -in n.csr -CA old.crt -CAkey p256.key -CAcreateserial -days 99 \
         -extfile names -out of-version-1.crt",
    );
    let trusted = [
        "ca.crt",
        "old.crt",
        "expired-ca.crt",
        "no-signer.crt",
        "pinned.crt",
        "own.crt",
        "p521.crt",
        "pinned-of-stranger.crt",
        "own-without-names.crt",
    ];
    f.concat(&trusted, "trusted");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_verified_as_in_etcd() {
    let mut pki = Pki::new();
    issue_all(&mut pki);
    let good = pki.tls_files("p256", Some("trusted"));
    let mut mismatches = Vec::new();
    for (name, as_client, as_server) in TABLE {
        for version in [TlsVersion::V12, TlsVersion::V13] {
            let (is_accepted, _) =
                handshake(&good, &pki.tls_files(name, Some("trusted")), version).await;
            if is_accepted != *as_client {
                mismatches.push(format!("{name} of a client, {version:?}: {is_accepted}"));
            }
            let (_, message) = handshake(&pki.tls_files(name, None), &good, version).await;
            if message.is_empty() != *as_server {
                mismatches.push(format!("{name} of a server, {version:?}: {message:?}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");

    for (name, expected) in [
        ("of-stranger", "x509: certificate signed by unknown authority"),
        ("for-clients", "x509: certificate specifies an incompatible key usage"),
        ("expired", "x509: certificate has expired or is not yet valid: current time 2"),
        ("elsewhere", "x509: certificate is valid for 10.1.2.3, not 127.0.0.1"),
        (
            "own-without-names",
            "x509: cannot validate certificate for 127.0.0.1 because it doesn't contain any IP SANs",
        ),
    ] {
        let (_, message) = handshake(&pki.tls_files(name, None), &good, TlsVersion::V13).await;
        let expected = format!("tls: failed to verify certificate: {expected}");
        assert!(message.starts_with(&expected), "{name}: {message}");
    }
}

#[test]
fn unusable_files_are_reported_at_startup() {
    let pki = Pki::new();
    for (name, key) in [
        ("weak", "rsa:1024"),
        ("p224", "ec -pkeyopt ec_paramgen_curve:P-224"),
        ("good", "rsa:2048"),
    ] {
        pki.openssl_self_signed(name, &format!("-newkey {key}"));
    }
    pki.concat(&["weak.crt", "p224.crt"], "unusable");
    pki.concat(&["weak.crt", "good.crt"], "mixed");
    let start = |files: &TlsFiles| {
        let (limits, nowhere) = (TlsLimits::default(), Path::new("/nonexistent"));
        let started = ServerTls::new(Side::Client, files, &limits, nowhere, &[]);
        started.err().map(|error| error.to_string()).unwrap_or_default()
    };
    let path = |name: &str| pki.file(name).display().to_string();
    let weak = "an RSA key of 1024 bits is too weak to be used; the minimum is 2048 bits";
    let curve = "a key on the curve P-224 cannot be used; P-256, P-384 and P-521 can";
    assert_eq!(start(&pki.tls_files("weak", None)), format!("{}: {weak}", path("weak.crt")));
    assert_eq!(start(&pki.tls_files("p224", None)), format!("{}: {curve}", path("p224.crt")));
    assert_eq!(
        start(&pki.tls_files("good", Some("unusable"))),
        format!("{}: CA \"CN=weak\": {weak}; CA \"CN=p224\": {curve}", path("unusable"))
    );
    assert_eq!(start(&pki.tls_files("good", Some("mixed"))), "");
    let mut other = pki.tls_files("good", None);
    other.key_file = Some(pki.file("ca.key"));
    let expected = "tls: private key does not match public key";
    assert_eq!(start(&other), format!("{}: {expected}", path("good.crt")));
}

#[test]
fn common_pem_variants_are_accepted() {
    let mut pki = Pki::new();
    pki.issue("ec", "ca", defaults);
    pki.openssl_signed("rsa", "rsa:2048", "");
    let text = |name: &str| std::fs::read_to_string(pki.file(name)).unwrap();
    pki.openssl("rsa -in rsa.key -traditional -out rsa-pkcs1.key");
    pki.openssl("ec -in ec.key -out ec-sec1.key");
    pki.openssl("ecparam -name prime256v1 -out parameters");
    pki.openssl("rsa -in rsa.key -aes128 -passout pass:secret -out locked.key");
    pki.concat(&["parameters", "ec-sec1.key"], "ec-parameters.key");
    let renamed = text("rsa-pkcs1.key").replace("RSA PRIVATE", "PRIVATE");
    std::fs::write(pki.file("rsa-renamed.key"), renamed).unwrap();
    let unusual = format!("Bag Attributes\n    friendlyName: ä\n{}", text("ec.crt"));
    std::fs::write(pki.file("odd.crt"), unusual.replace('\n', "\r\n").trim_end()).unwrap();
    pki.concat(&["ec.crt", "ec.key"], "both");
    let provider = provider(&TlsLimits::default());
    let read = |cert: &str, key: &str| {
        let (cert, key) = (pki.file(cert), pki.file(key));
        key_pair::load_certified_key(Some(&cert), Some(&key), &provider)
            .map_err(|error| error.to_string())
    };
    for (cert, key) in [
        ("rsa.crt", "rsa.key"),
        ("rsa.crt", "rsa-pkcs1.key"),
        ("rsa.crt", "rsa-renamed.key"),
        ("ec.crt", "ec-sec1.key"),
        ("ec.crt", "ec-parameters.key"),
        ("odd.crt", "ec.key"),
        ("both", "both"),
    ] {
        assert!(read(cert, key).is_ok(), "{cert}, {key}: {:?}", read(cert, key).err());
    }
    let encrypted = read("rsa.crt", "locked.key").unwrap_err();
    assert!(encrypted.ends_with("no private key: it is encrypted"), "{encrypted}");
}

#[test]
fn every_usable_suite_has_its_go_name() {
    for name in suites::USABLE {
        let limits = TlsLimits { cipher_suites: vec![(*name).to_owned()], ..TlsLimits::default() };
        let of_tls12: Vec<String> = provider(&limits)
            .cipher_suites
            .iter()
            .filter(|suite| matches!(suite, SupportedCipherSuite::Tls12(_)))
            .map(|suite| go_name(*suite))
            .collect();
        assert_eq!(of_tls12, [*name]);
    }
}
