//! Backups with TLS and auth: who may save one, and that users and roles are included.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kijabi_harness::authority::{Authority, CertFiles, Defect, LOCAL_HOSTS};
use kijabi_harness::embedded::{mutual_tls, new_member};
use kijabi_harness::raw_client::RawClient;
use kijabi_proto::etcdserverpb::HashKvResponse;
use kijabi_server::Member;
use kijabi_server::backup::Import;
use kijabi_snapshot::{HashCheck, Saved};
use kijabi_store_client::{Client, StoreFlags};

use super::fixture::{self, Fixture, PASSWORD, log_in};
use super::{DENIED, NO_NAME};

fn endpoint(url: &str, user: Option<&str>) -> StoreFlags {
    StoreFlags {
        endpoints: vec![url.to_owned()],
        user: user.map(|name| format!("{name}:{PASSWORD}{name}")),
        command_timeout: Some(Duration::from_secs(60)),
        ..StoreFlags::default()
    }
}

async fn save(from: &StoreFlags, to: &Path) -> Result<Saved, String> {
    let member = Client::new(from.clone()).any().await.map_err(|error| error.to_string())?;
    kijabi_snapshot::save(&member, to).await.map_err(|error| error.to_string())
}

async fn hash_of(member: &StoreFlags) -> HashKvResponse {
    Client::new(member.clone()).any().await.unwrap().hash(0).await.unwrap()
}

fn with_tls(url: &str, ca: PathBuf, pair: Option<&CertFiles>) -> StoreFlags {
    let cert = pair.map(|pair| pair.cert.clone());
    let key = pair.map(|pair| pair.key.clone());
    StoreFlags { cacert: Some(ca), cert, key, ..endpoint(url, None) }
}

/// The error of a failed save, which must leave no file behind.
async fn save_error(from: &StoreFlags, to: &Path) -> String {
    let error = save(from, to).await.unwrap_err();
    assert!(!to.exists() && !to.with_extension("part").exists());
    error
}

/// With simple and JWT tokens.
#[tokio::test(flavor = "multi_thread")]
async fn only_root_saves_a_backup_and_it_includes_users_and_roles() {
    for jwt in [false, true] {
        let fixture = Fixture::start(|config, dir| {
            if jwt {
                let key = dir.join("jwt.key");
                std::fs::write(&key, [7; 64]).unwrap();
                config.auth_token = format!("jwt,sign-method=HS256,priv-key={}", key.display());
            }
        })
        .await;
        let root = log_in(&fixture.client, "root").await;
        fixture::lease(&fixture.client, &root).await;
        let url = fixture.member.client_urls()[0].clone();
        let file = fixture.dir.path().join("backup");
        let wrong_password =
            StoreFlags { user: Some("root:wrong".into()), ..endpoint(&url, Some("root")) };
        for (from, text) in [
            (endpoint(&url, None), NO_NAME.1),
            (endpoint(&url, Some("alice")), DENIED.1),
            (wrong_password, "etcdserver: authentication failed, invalid user ID or password"),
        ] {
            let error = save_error(&from, &file).await;
            assert!(error.contains(text), "{error}");
        }
        let saved = save(&endpoint(&url, Some("root")), &file).await.unwrap();
        let hash = hash_of(&endpoint(&url, Some("root"))).await;
        assert_eq!(hash.hash_revision, saved.status.revision);
        fixture.member.shutdown().await;

        let dir = tempfile::tempdir().unwrap();
        let new = new_member(&dir.path().join("data"));
        let import = Import { path: file, wal_dir: None, check: HashCheck::Required };
        new.make(&import.open().unwrap()).unwrap();
        let member = Member::start(fixture::config(dir.path())).await.unwrap();
        let client = RawClient::connect(&member.client_urls()[0]).await;
        let error = client.call("/etcdserverpb.Maintenance/HashKV", &[], None).await.unwrap_err();
        assert_eq!((error.code(), error.message()), NO_NAME);
        log_in(&client, "alice").await;
        let url = member.client_urls()[0].clone();
        let restored = hash_of(&endpoint(&url, Some("root"))).await;
        assert_eq!(restored.hash, hash.hash);
        member.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_over_tls_needs_the_right_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (ca, other) = (Authority::new(dir.path(), "ca"), Authority::new(dir.path(), "other"));
    let server = ca.issue("server", 1, LOCAL_HOSTS, Defect::None);
    let mut config = fixture::config(dir.path());
    config.listen_client_urls = vec!["https://127.0.0.1:0".into()];
    config.client_tls = mutual_tls(&ca, &server);
    let member = Member::start(config).await.unwrap();
    let url = member.client_urls()[0].clone();
    let file = dir.path().join("backup");
    let (trusted, foreign) =
        (ca.issue("root", 2, &[], Defect::None), other.issue("root", 3, &[], Defect::None));
    for from in [
        with_tls(&url, ca.file(), None),
        with_tls(&url, ca.file(), Some(&foreign)),
        with_tls(&url, other.file(), Some(&trusted)),
        endpoint(&url.replace("https:", "http:"), None),
    ] {
        save_error(&from, &file).await;
    }
    let untrusted = save_error(&endpoint(&url, None), &file).await;
    assert!(untrusted.contains("certificate"), "{untrusted}");
    let from = with_tls(&url, ca.file(), Some(&trusted));
    save(&from, &file).await.unwrap();
    // Without a scheme, a CA implies TLS.
    let bare = StoreFlags { endpoints: vec![url.replace("https://", "")], ..from };
    assert_eq!(hash_of(&bare).await.hash_revision, 1);
    member.shutdown().await;
}
