//! TLS listeners: client verification and certificate reloading.

use std::path::Path;
use std::time::Duration;

use kijabi_harness::authority::{Authority, CertFiles, Defect, LOCAL_HOSTS, write_atomically};
use kijabi_harness::embedded::{Cluster, mutual_tls};
use kijabi_harness::process::succeed;
use kijabi_harness::web::raw;
use kijabi_server::config::{TlsFiles, TlsLimits, TlsVersion};
use kijabi_server::{Config, Member};
use rustls::ProtocolVersion;
use tokio::io::AsyncReadExt as _;

use crate::tls_client::{Client, TIMEOUT, TlsResponse, client_hello};

fn config(dir: &Path) -> Config {
    Config {
        data_dir: dir.join("data"),
        listen_client_urls: vec!["https://127.0.0.1:0".into()],
        ..Config::default()
    }
}

fn assert_rejected(result: Result<TlsResponse, String>, case: &str) {
    assert!(result.is_err(), "{case}: {result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_need_a_valid_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let (ca, other) =
        (Authority::new(dir.path(), "ca"), Authority::new(&dir.path().join("b"), "ca"));
    let server = ca.issue("server", 1, LOCAL_HOSTS, Defect::None);
    let crl = dir.path().join("crl");
    ca.revoke(&crl, &[13, 0xdead_beef], false);
    let mut client_tls = mutual_tls(&ca, &server);
    client_tls.crl_file = Some(crl.clone());
    let member = Member::start(Config { client_tls, ..config(dir.path()) }).await.unwrap();
    let (address, trusted) = (member.client_addrs()[0], ca.file());
    let good = ca.issue("good", 10, &[], Defect::None);
    let get =
        async |pair: Option<&CertFiles>| Client::new(&trusted, pair).get(address, "/health").await;

    let response = get(Some(&good)).await.unwrap();
    assert_eq!(response.status, "HTTP/1.1 200 OK");
    assert_eq!(response.version, ProtocolVersion::TLSv1_3);
    assert_rejected(get(None).await, "no certificate");
    for (case, pair) in [
        ("expired", ca.issue("expired", 11, &[], Defect::Expired)),
        ("not yet", ca.issue("not-yet", 12, &[], Defect::NotYetValid)),
        ("revoked", ca.issue("revoked", 13, &[], Defect::None)),
        ("for servers", ca.issue("for-servers", 14, &[], Defect::ServerAuthOnly)),
        ("for code", ca.issue("for-code", 15, &[], Defect::CodeSigningOnly)),
        ("of another authority", other.issue("good", 10, &[], Defect::None)),
    ] {
        assert_rejected(get(Some(&pair)).await, case);
    }

    // A revocation applies to the next connection, without a restart.
    ca.revoke(&crl, &[10], true);
    assert_rejected(get(Some(&good)).await, "revoked later");
    // An invalid CRL leaves the previous one in use.
    write_atomically(&crl, "nonsense");
    assert_rejected(get(Some(&good)).await, "still revoked");
    ca.revoke(&crl, &[], false);
    assert_eq!(get(Some(&good)).await.unwrap().status, "HTTP/1.1 200 OK");
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_cas_are_reloaded_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (ca, new_ca) =
        (Authority::new(dir.path(), "ca"), Authority::new(&dir.path().join("b"), "ca"));
    let (first, second) = (
        ca.issue("server", 1, LOCAL_HOSTS, Defect::None),
        ca.issue("server", 2, LOCAL_HOSTS, Defect::None),
    );
    let live = CertFiles { cert: dir.path().join("live.crt"), key: dir.path().join("live.key") };
    let trusted = dir.path().join("trusted.crt");
    let copy =
        |from: &Path, to: &Path| write_atomically(to, std::fs::read_to_string(from).unwrap());
    copy(&first.cert, &live.cert);
    copy(&first.key, &live.key);
    copy(&ca.file(), &trusted);
    let mut client_tls = mutual_tls(&ca, &live);
    client_tls.trusted_ca_file = Some(trusted.clone());
    let member = Member::start(Config { client_tls, ..config(dir.path()) }).await.unwrap();
    let address = member.client_addrs()[0];
    let (old, new) =
        (ca.issue("old", 10, &[], Defect::None), new_ca.issue("new", 10, &[], Defect::None));
    let client = |identity: &CertFiles| Client::new(&ca.file(), Some(identity));

    let before = client(&old).get(address, "/health").await.unwrap().leaf;
    // Replace the certificate first: it does not match the key, so the old pair stays in use.
    copy(&second.cert, &live.cert);
    assert_eq!(client(&old).get(address, "/health").await.unwrap().leaf, before);
    copy(&second.key, &live.key);
    assert_ne!(client(&old).get(address, "/health").await.unwrap().leaf, before);

    assert_rejected(client(&new).get(address, "/health").await, "not trusted yet");
    copy(&new_ca.file(), &trusted);
    assert_eq!(client(&new).get(address, "/health").await.unwrap().status, "HTTP/1.1 200 OK");
    assert_rejected(client(&old).get(address, "/health").await, "not trusted any more");
    std::fs::remove_file(&trusted).unwrap();
    assert_eq!(client(&new).get(address, "/health").await.unwrap().status, "HTTP/1.1 200 OK");
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_and_suites_are_those_of_the_settings() {
    const SUITE: &str = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let server = ca.issue("server", 1, LOCAL_HOSTS, Defect::None);
    let mut client_tls = mutual_tls(&ca, &server);
    (client_tls.trusted_ca_file, client_tls.client_cert_auth) = (None, false);
    let tls = TlsLimits { cipher_suites: vec![SUITE.into()], ..TlsLimits::default() };
    let chosen = Config { client_tls: client_tls.clone(), tls, ..config(dir.path()) };
    let member = Member::start(chosen).await.unwrap();
    let address = member.client_addrs()[0];
    let old = Client::with_versions(&ca.file(), None, &[&rustls::version::TLS12]);
    let response = old.get(address, "/version").await.unwrap();
    assert_eq!((response.version, response.suite.as_str()), (ProtocolVersion::TLSv1_2, SUITE));
    let mut modern = Client::new(&ca.file(), None);
    for offered in [&[&b"h2"[..], b"http/1.1"][..], &[b"http/1.1"]] {
        modern.config.alpn_protocols = offered.iter().map(|name| name.to_vec()).collect();
        let response = modern.get(address, "/version").await.unwrap();
        assert_eq!(response.alpn.as_deref(), Some(offered[0]));
    }

    // TLS 1.1; TLS 1.2 with AES-CBC and RSA; and a suite that is not among those chosen.
    for hello in [
        client_hello([3, 2], &[[0xc0, 0x0a]]),
        client_hello([3, 3], &[[0x00, 0x2f], [0x00, 0x05]]),
        client_hello([3, 3], &[[0xc0, 0x2b]]),
    ] {
        let response = raw(address, &hello).await;
        assert!(response.starts_with('\x15'), "an alert and no handshake: {response:?}");
    }
    member.shutdown().await;

    let tls = TlsLimits { min_version: TlsVersion::V13, ..TlsLimits::default() };
    let strict = Config { client_tls, tls, ..config(dir.path()) };
    let member = Member::start(strict).await.unwrap();
    let address = member.client_addrs()[0];
    assert_rejected(old.get(address, "/version").await, "TLS 1.2");
    let modern = Client::new(&ca.file(), None);
    assert_eq!(modern.get(address, "/version").await.unwrap().version, ProtocolVersion::TLSv1_3);
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_are_checked_by_name_and_address() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let server = ca.issue("server", 1, LOCAL_HOSTS, Defect::None);
    let start = async |number: u32, change: fn(&mut TlsFiles)| {
        let mut peer_tls = mutual_tls(&ca, &server);
        change(&mut peer_tls);
        let config = Config {
            data_dir: dir.path().join(format!("data{number}")),
            listen_client_urls: vec!["http://127.0.0.1:0".into()],
            listen_peer_urls: vec!["https://127.0.0.1:0".into()],
            peer_tls,
            ..Config::default()
        };
        Member::start(config).await.unwrap()
    };
    let get = async |member: &Member, pair: &CertFiles| {
        Client::new(&ca.file(), Some(pair)).get(member.peer_addrs()[0], "/version").await
    };
    let (plain, local, remote) = (
        ca.issue("peer", 10, &[], Defect::None),
        ca.issue("peer", 11, &["127.0.0.1"], Defect::None),
        ca.issue("peer", 12, &["10.1.2.3"], Defect::None),
    );
    let other_cn = ca.issue("stranger", 13, &["127.0.0.1"], Defect::None);

    let member = start(0, |_| {}).await;
    assert!(get(&member, &plain).await.is_ok() && get(&member, &local).await.is_ok());
    assert_rejected(get(&member, &remote).await, "from another address");
    member.shutdown().await;

    let member = start(1, |files| files.skip_client_san_verification = true).await;
    assert!(get(&member, &remote).await.is_ok());
    member.shutdown().await;

    let member = start(2, |files| files.allowed_cns = vec!["other".into(), "peer".into()]).await;
    assert!(get(&member, &local).await.is_ok());
    assert_rejected(get(&member, &other_cn).await, "another common name");
    member.shutdown().await;

    let member = start(3, |files| files.allowed_hostnames = vec!["localhost".into()]).await;
    assert!(get(&member, &server).await.is_ok());
    assert_rejected(get(&member, &local).await, "for no allowed host");
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn auto_tls_generates_a_certificate_once() {
    let dir = tempfile::tempdir().unwrap();
    let client_tls = TlsFiles { auto: true, ..TlsFiles::default() };
    let auto = Config { client_tls, ..config(dir.path()) };
    let mut leaves = Vec::new();
    for _ in 0..2 {
        let member = Member::start(auto.clone()).await.unwrap();
        let generated = dir.path().join("data/fixtures/client/cert.pem");
        let response =
            Client::new(&generated, None).get(member.client_addrs()[0], "/health").await.unwrap();
        assert_eq!(response.status, "HTTP/1.1 200 OK");
        leaves.push(response.leaf);
        member.shutdown().await;
        member.wait().await.unwrap();
    }
    assert_eq!(leaves[0], leaves[1], "made once");
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_and_silent_connections_are_closed() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let server = ca.issue("server", 1, LOCAL_HOSTS, Defect::None);
    let client_tls = mutual_tls(&ca, &server);
    let mut both = Config { client_tls, ..config(dir.path()) };
    both.listen_client_urls.push("http://127.0.0.1:0".into());
    let member = Member::start(both).await.unwrap();
    let (secure, plain) = (member.client_addrs()[0], member.client_addrs()[1]);
    let response = raw(secure, b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(!response.starts_with("HTTP/1.1 200"), "{response:?}");

    // Silence, a partial handshake and a partial preface all time out.
    let hello = client_hello([3, 3], &[[0xc0, 0x2b]]);
    let closing = futures::future::join_all([
        raw(secure, b""),
        raw(secure, &hello[..20]),
        raw(plain, b""),
        raw(plain, b"PRI * HTTP/2.0\r\n"),
    ]);
    tokio::time::timeout(TIMEOUT, closing).await.expect("the server closes them");
    // Many stalled handshakes do not block other clients.
    let mut silent = Vec::new();
    for _ in 0..1_500 {
        silent.push(tokio::net::TcpStream::connect(secure).await.unwrap());
    }
    let good = ca.issue("good", 10, &[], Defect::None);
    let response = Client::new(&ca.file(), Some(&good)).get(secure, "/health").await.unwrap();
    assert_eq!(response.status, "HTTP/1.1 200 OK");
    // The oldest was evicted.
    let mut first = silent.remove(0);
    let ended = tokio::time::timeout(Duration::from_secs(5), first.read(&mut [0; 64])).await;
    assert!(ended.is_ok());
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_files_are_reported_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let (one, two) =
        (ca.issue("a", 1, LOCAL_HOSTS, Defect::None), ca.issue("b", 2, LOCAL_HOSTS, Defect::None));
    let missing = dir.path().join("missing");
    let good = mutual_tls(&ca, &one);
    for (client_tls, expected) in [
        (
            TlsFiles { cert_file: Some(missing.clone()), ..good.clone() },
            format!("open {}: no such file or directory", missing.display()),
        ),
        (
            TlsFiles { key_file: Some(two.key), ..good.clone() },
            format!("{}: tls: private key does not match public key", one.cert.display()),
        ),
        (
            TlsFiles { crl_file: Some(one.cert.clone()), ..good.clone() },
            format!("{}: no revocation list", one.cert.display()),
        ),
        (
            TlsFiles { trusted_ca_file: None, ..good.clone() },
            "client certificate authentication: client certificates need a trusted CA file".into(),
        ),
        (TlsFiles::default(), "listen TLS 127.0.0.1:0: bind: KeyFile and CertFile".into()),
    ] {
        let error = Member::start(Config { client_tls, ..config(dir.path()) }).await.err().unwrap();
        assert!(error.is_usage());
        assert!(error.to_string().starts_with(&expected), "{error}");
    }
}

/// One self-signed certificate for all members, which is also their CA, as in many tutorials.
fn openssl_self_signed(dir: &Path) -> TlsFiles {
    let (cert, key) = (dir.join("own.crt"), dir.join("own.key"));
    let line = "req -x509 -newkey rsa:2048 -nodes -subj /CN=own -days 9 \
                -addext subjectAltName=IP:127.0.0.1 -keyout own.key -out own.crt";
    succeed(std::process::Command::new("openssl").args(line.split(' ')).current_dir(dir));
    TlsFiles {
        cert_file: Some(cert.clone()),
        key_file: Some(key),
        trusted_ca_file: Some(cert),
        client_cert_auth: true,
        ..TlsFiles::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_connect_over_tls() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let (server, identity) = (
        ca.issue("server", 1, LOCAL_HOSTS, Defect::ServerAuthOnly),
        ca.issue("client", 2, LOCAL_HOSTS, Defect::None),
    );
    let mut with_files = mutual_tls(&ca, &server);
    // The peer client certificate differs from the listener's.
    (with_files.client_cert_file, with_files.client_key_file) =
        (Some(identity.cert), Some(identity.key));
    with_files.allowed_cns = vec!["client".into(), "server".into()];
    let generated = TlsFiles { auto: true, ..TlsFiles::default() };
    for peer_tls in [with_files, generated, openssl_self_signed(dir.path())] {
        let cluster = Cluster::start_with(3, |config| {
            let secure = |text: &String| text.replace("http://", "https://");
            config.listen_peer_urls = config.listen_peer_urls.iter().map(secure).collect();
            config.initial_advertise_peer_urls = config.listen_peer_urls.clone();
            config.initial_cluster = secure(&config.initial_cluster);
            config.peer_tls = peer_tls.clone();
        })
        .await;
        cluster.leader().await;
        for number in 0..3 {
            let mut client = cluster.client(number).await;
            client.put("k", number.to_string(), None).await.unwrap();
            let read = cluster.client((number + 1) % 3).await.get("k", None).await.unwrap();
            assert_eq!(read.kvs()[0].value(), number.to_string().as_bytes());
        }
        cluster.shutdown().await;
    }
}
