//! Which certificates count, and for whom: what etcd 3.4 and 3.6 do with the same ones, except where
//! it is said.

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

/// Certificates, made as they are needed.
struct Folder {
    dir: tempfile::TempDir,
    issuers: BTreeMap<&'static str, Issuer<'static, KeyPair>>,
}

fn authority(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

impl Folder {
    fn new() -> Self {
        let mut folder = Self { dir: tempfile::tempdir().unwrap(), issuers: BTreeMap::new() };
        folder.make("ca", "", |params| {
            authority(params);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        });
        folder
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Makes one for this machine, signed by an earlier one or by itself.
    fn make(
        &mut self,
        name: &'static str,
        issuer: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) {
        self.make_with(name, issuer, KeyPair::generate().unwrap(), change);
    }

    fn make_with(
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
        let done = command.args(arguments.split_whitespace()).current_dir(self.dir.path()).output();
        let done = done.unwrap();
        assert!(done.status.success(), "{arguments}: {}", String::from_utf8_lossy(&done.stderr));
    }

    /// One for this machine as openssl makes it by `req -x509`: an authority of its own.
    fn openssl_own(&self, name: &str, more: &str) {
        self.openssl(&format!(
            "req -x509 -nodes -days 99 -subj /CN={name} -keyout {name}.key -out {name}.crt {more}"
        ));
    }

    /// One that openssl signs with `ca`, as most instructions have it: of X.509 version 1, unless
    /// extensions are asked for.
    fn openssl_signed(&self, name: &str, key: &str, more: &str) {
        let (subject, ca) = (format!("/CN={name}"), "-CA ca.crt -CAkey ca.key -CAcreateserial");
        self.openssl(&format!(
            "req -new -nodes -newkey {key} -subj {subject} -keyout {name}.key -out {name}.csr"
        ));
        self.openssl(&format!("x509 -req -in {name}.csr {ca} -days 99 -out {name}.crt {more}"));
    }

    /// Puts files together.
    fn join(&self, names: &[&str], into: &str) {
        let all = names.iter().map(|name| std::fs::read(self.file(name)).unwrap());
        std::fs::write(self.file(into), all.collect::<Vec<_>>().concat()).unwrap();
    }

    /// Whoever has the certificate `name` and trusts what is in `trusted`.
    fn member(&self, name: &str, trusted: Option<&str>) -> TlsFiles {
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

/// Nothing special.
fn plain(_: &mut CertificateParams) {}

/// A handshake: whether the server lets the client in, and what the client has to say.
async fn shake(server: &TlsFiles, client: &TlsFiles, version: TlsVersion) -> (bool, String) {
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
    let greeting = async {
        let greeted = client.greet("127.0.0.1", TcpStream::connect(address).await.unwrap()).await;
        greeted.err().map(|error: io::Error| words(&error)).unwrap_or_default()
    };
    tokio::join!(serving, greeting)
}

/// Name, whether a client with it comes in, whether a server with it is taken.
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
    // Trusted itself: by its own signature, and by that of a stranger.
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

fn make_all(folder: &mut Folder) {
    let f = folder;
    f.make("p256", "ca", plain);
    f.make_with("p384", "ca", KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap(), plain);
    f.make_with("ed25519", "ca", KeyPair::generate_for(&PKCS_ED25519).unwrap(), plain);
    f.openssl_own("own", "-newkey rsa:2048 -addext subjectAltName=IP:127.0.0.1");
    f.openssl_own("own-without-names", "-newkey rsa:2048");
    f.openssl_signed("version-1", "rsa:2048", "");
    std::fs::write(f.file("names"), "subjectAltName=IP:127.0.0.1").unwrap();
    f.openssl_signed("rsa", "rsa:2048", "-extfile names");
    f.openssl_signed("sha-1", "rsa:2048", "-sha1 -extfile names");
    f.openssl_signed("ecdsa-sha-512", "rsa:2048", "-sha512 -extfile names");
    f.openssl_own(
        "p521",
        "-newkey ec -pkeyopt ec_paramgen_curve:P-521 -addext subjectAltName=IP:127.0.0.1",
    );
    f.openssl_signed("of-p521", "rsa:2048", "-extfile names -CA p521.crt -CAkey p521.key");
    f.make("authority", "ca", authority);
    f.make("authority-for-servers", "ca", |params| {
        authority(params);
        params.extended_key_usages = vec![Usage::ServerAuth];
    });
    f.make("without-names", "ca", |params| {
        params.subject_alt_names.clear();
        params.distinguished_name.push(DnType::CommonName, "127.0.0.1");
    });
    let names = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        CertificateParams::new(names).unwrap().subject_alt_names
    };
    f.make("wildcard", "ca", |params| params.subject_alt_names = names(&["*.example.com"]));
    f.make("elsewhere", "ca", |params| params.subject_alt_names = names(&["10.1.2.3"]));
    for (name, usage) in [
        ("for-servers", Usage::ServerAuth),
        ("for-clients", Usage::ClientAuth),
        ("for-anything", Usage::Any),
        ("for-code", Usage::CodeSigning),
    ] {
        f.make(name, "ca", |params| params.extended_key_usages = vec![usage]);
    }
    f.make("odd-extension", "ca", |params| {
        let mut odd = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        odd.set_criticality(true);
        params.custom_extensions.push(odd);
    });
    let expired = |params: &mut CertificateParams| params.not_after = date_time_ymd(2020, 1, 1);
    f.make("expired", "ca", expired);
    f.make("not-yet", "ca", |params| params.not_before = date_time_ymd(2900, 1, 1));
    f.make("expired-ca", "", |params| {
        authority(params);
        expired(params);
    });
    f.make("of-expired", "expired-ca", plain);
    make_chains(f);
}

/// Those that are about who signed.
fn make_chains(f: &mut Folder) {
    f.make("no-signer", "", |params| {
        authority(params);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    });
    f.make("of-one-that-must-not-sign", "no-signer", plain);
    f.make("pinned", "", plain);
    f.make("of-pinned", "pinned", plain);
    f.make("stranger", "", authority);
    f.make("pinned-of-stranger", "stranger", plain);
    f.make("of-stranger", "stranger", plain);
    f.make("between", "ca", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    });
    f.make("below", "between", plain);
    f.join(&["below.crt"], "below-alone.crt");
    f.join(&["below.key"], "below-alone.key");
    f.join(&["below.crt", "between.crt"], "below.crt");
    f.make("below-authority", "between", authority);
    f.join(&["below-authority.crt", "between.crt"], "below-authority.crt");
    f.make("between-2", "between", authority);
    f.make("too-far-below", "between-2", authority);
    f.join(&["too-far-below.crt", "between-2.crt", "between.crt"], "too-far-below.crt");
    f.make("between-for-code", "ca", |params| {
        authority(params);
        params.extended_key_usages = vec![Usage::CodeSigning];
    });
    f.make("below-one-for-code", "between-for-code", plain);
    f.join(&["below-one-for-code.crt", "between-for-code.crt"], "below-one-for-code.crt");
    // An authority of version 1: what it signs is read by webpki, but not itself.
    f.openssl("req -new -key p256.key -subj /CN=old -out old.csr");
    f.openssl("x509 -req -in old.csr -signkey p256.key -days 99 -out old.crt");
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
    f.join(&trusted, "trusted");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_count_as_they_do_in_etcd() {
    let mut folder = Folder::new();
    make_all(&mut folder);
    let good = folder.member("p256", Some("trusted"));
    let mut wrong = Vec::new();
    for (name, as_client, as_server) in TABLE {
        for version in [TlsVersion::V12, TlsVersion::V13] {
            let (came_in, _) = shake(&good, &folder.member(name, Some("trusted")), version).await;
            if came_in != *as_client {
                wrong.push(format!("{name} of a client, {version:?}: {came_in}"));
            }
            let (_, said) = shake(&folder.member(name, None), &good, version).await;
            if said.is_empty() != *as_server {
                wrong.push(format!("{name} of a server, {version:?}: {said:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");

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
        let (_, said) = shake(&folder.member(name, None), &good, TlsVersion::V13).await;
        let expected = format!("tls: failed to verify certificate: {expected}");
        assert!(said.starts_with(&expected), "{name}: {said}");
    }
}

#[test]
fn what_cannot_be_used_is_said_at_the_start() {
    let folder = Folder::new();
    for (name, key) in [
        ("weak", "rsa:1024"),
        ("p224", "ec -pkeyopt ec_paramgen_curve:P-224"),
        ("good", "rsa:2048"),
    ] {
        folder.openssl_own(name, &format!("-newkey {key}"));
    }
    folder.join(&["weak.crt", "p224.crt"], "unusable");
    folder.join(&["weak.crt", "good.crt"], "mixed");
    let start = |files: &TlsFiles| {
        let (limits, nowhere) = (TlsLimits::default(), Path::new("/nonexistent"));
        let started = ServerTls::new(Side::Client, files, &limits, nowhere, &[]);
        started.err().map(|error| error.to_string()).unwrap_or_default()
    };
    let path = |name: &str| folder.file(name).display().to_string();
    let weak = "an RSA key of 1024 bits is too weak to be used; the minimum is 2048 bits";
    let curve = "a key on the curve P-224 cannot be used; P-256, P-384 and P-521 can";
    assert_eq!(start(&folder.member("weak", None)), format!("{}: {weak}", path("weak.crt")));
    assert_eq!(start(&folder.member("p224", None)), format!("{}: {curve}", path("p224.crt")));
    assert_eq!(
        start(&folder.member("good", Some("unusable"))),
        format!("{}: CA \"CN=weak\": {weak}; CA \"CN=p224\": {curve}", path("unusable"))
    );
    assert_eq!(start(&folder.member("good", Some("mixed"))), "");
    let mut other = folder.member("good", None);
    other.key_file = Some(folder.file("ca.key"));
    let expected = "tls: private key does not match public key";
    assert_eq!(start(&other), format!("{}: {expected}", path("good.crt")));
}

#[test]
fn files_may_look_as_they_do_elsewhere() {
    let mut folder = Folder::new();
    folder.make("ec", "ca", plain);
    folder.openssl_signed("rsa", "rsa:2048", "");
    let text = |name: &str| std::fs::read_to_string(folder.file(name)).unwrap();
    folder.openssl("rsa -in rsa.key -traditional -out rsa-pkcs1.key");
    folder.openssl("ec -in ec.key -out ec-sec1.key");
    folder.openssl("ecparam -name prime256v1 -out parameters");
    folder.openssl("rsa -in rsa.key -aes128 -passout pass:secret -out locked.key");
    folder.join(&["parameters", "ec-sec1.key"], "ec-parameters.key");
    let renamed = text("rsa-pkcs1.key").replace("RSA PRIVATE", "PRIVATE");
    std::fs::write(folder.file("rsa-renamed.key"), renamed).unwrap();
    let odd = format!("Bag Attributes\n    friendlyName: ä\n{}", text("ec.crt"));
    std::fs::write(folder.file("odd.crt"), odd.replace('\n', "\r\n").trim_end()).unwrap();
    folder.join(&["ec.crt", "ec.key"], "both");
    let provider = provider(&TlsLimits::default());
    let read = |cert: &str, key: &str| {
        let (cert, key) = (folder.file(cert), folder.file(key));
        own::certified(Some(&cert), Some(&key), &provider).map_err(|error| error.to_string())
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
    let locked = read("rsa.crt", "locked.key").unwrap_err();
    assert!(locked.ends_with("no private key: it is encrypted"), "{locked}");
}

#[test]
fn every_usable_suite_has_gos_name() {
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
