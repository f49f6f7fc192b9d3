//! Imports data of real etcd 3.5 and 3.6 members, and compares our responses with theirs.
//!
//! `data/import/` has directories of killed members, with most data only in the WAL, their
//! snapshots and their responses. Its README says how they were recorded.

use std::fs;
use std::path::Path;
use std::process::Command;

use http::HeaderValue;
use kijabi_harness::embedded::{config, new_member};
use kijabi_harness::files::contents;
use kijabi_harness::web::{post, post_json, read, send};
use kijabi_server::Member;
use kijabi_server::backup::Import;
use kijabi_snapshot::HashCheck;
use serde_json::{Value, json};

/// Unpacks a recording into a directory.
fn unpacked(name: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/import");
    let archive = archive.join(format!("{name}.tar.xz"));
    let status = Command::new("tar").arg("-xJf").arg(&archive).arg("-C").arg(dir.path()).status();
    assert!(status.unwrap().success(), "cannot unpack {}", archive.display());
    dir
}

/// Restores `from` into `dir` and starts the member.
async fn imported(from: &Path, dir: &Path, check: HashCheck) -> Member {
    let target = config(dir);
    let member = new_member(&target.data_dir);
    // The leftovers of a killed attempt.
    fs::create_dir_all(target.data_dir.join("member.new/snap/state-1")).unwrap();
    fs::write(target.data_dir.join("LOCK"), "").unwrap();
    let import = Import { path: from.to_owned(), wal_dir: None, check };
    let restored = member.make(&import.open().unwrap()).unwrap();
    assert!(from.is_file() || restored.replayed > 20, "{restored:?}");
    Member::start(target).await.unwrap()
}

/// Logs in and returns the token.
async fn token(member: &Member, name: &str) -> HeaderValue {
    let password = match name {
        "root" => "rootpw",
        "dora" => "secret2",
        other => &format!("{other}pw"),
    };
    let login = json!({"name": name, "password": password});
    let (status, response) = post_json(member, "/v3/auth/authenticate", &login).await;
    assert_eq!(status, 200, "{name}: {response}");
    HeaderValue::from_str(response["token"].as_str().unwrap()).unwrap()
}

/// Removes what may differ: the cluster's ids and the leases' remaining TTLs.
fn normalize(mut response: Value) -> Value {
    if response.get("code").is_some() {
        return json!({"code": response["code"], "message": response["message"]});
    }
    let fields = response.as_object_mut().unwrap();
    fields.remove("token");
    // 3.5 does not report it.
    fields.remove("hash_revision");
    if let Some(header) = fields.get_mut("header") {
        *header = json!({"revision": header["revision"]});
    }
    if let Some(remaining) = fields.get_mut("TTL") {
        *remaining = json!(remaining.as_str().is_some_and(|remaining| remaining != "-1"));
    }
    for name in ["leases", "keys"] {
        if let Some(Value::Array(rows)) = fields.get_mut(name) {
            rows.sort_by_key(Value::to_string);
        }
    }
    response
}

/// Compares all recorded responses with the new member's.
async fn compare(member: &Member, responses: &Path) {
    let mut differences = Vec::new();
    let mut logins: Vec<(String, HeaderValue)> = Vec::new();
    let lines = std::fs::read_to_string(responses).unwrap();
    for line in lines.lines() {
        let case: Value = serde_json::from_str(line).unwrap();
        let path = case["path"].as_str().unwrap();
        let mut request = post(path, &case["body"]);
        if let Some(user) = case["user"].as_str() {
            if !logins.iter().any(|(name, _)| name == user) {
                logins.push((user.to_owned(), token(member, user).await));
            }
            let (_, token) = logins.iter().find(|(name, _)| name == user).unwrap();
            request.headers_mut().insert("authorization", token.clone());
        }
        let (_, _, body) = read(send(member, request).await).await;
        let ours = normalize(serde_json::from_str(&body).unwrap());
        let theirs = normalize(case["answer"].clone());
        if ours != theirs {
            let body = &case["body"];
            differences.push(format!("{path} {body}\n  etcd: {theirs}\n  ours: {ours}"));
        }
    }
    assert!(lines.lines().count() >= 40, "nothing was compared");
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Imports the killed member's directory, and its successor's snapshot.
async fn check_import(name: &str) {
    let files = unpacked(name);
    let responses = files.path().join("answers.json");
    for (from, check) in [("data", HashCheck::Skipped), ("snapshot.db", HashCheck::Required)] {
        let dir = tempfile::tempdir().unwrap();
        let member = imported(&files.path().join(from), dir.path(), check).await;
        compare(&member, &responses).await;
        member.shutdown().await;
        if from != "data" {
            continue;
        }
        // The responses are the same after a plain restart.
        let member = Member::start(config(dir.path())).await.unwrap();
        compare(&member, &responses).await;
        member.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_3_5() {
    check_import("etcd-3.5").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_3_6() {
    check_import("etcd-3.6").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_3_5_with_snapshots_of_the_old_store() {
    check_import("etcd-3.5-snapshots").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_3_6_with_snapshots_of_the_old_store() {
    check_import("etcd-3.6-snapshots").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_3_6_on_data_of_3_5() {
    check_import("etcd-3.5-then-3.6").await;
}

/// The cluster id and member id in the recording.
fn ids(responses: &Path) -> Value {
    let lines = fs::read_to_string(responses).unwrap();
    let responses = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut headers = responses.map(|case| case["answer"]["header"].clone());
    let header = headers.find(|header| header.get("member_id").is_some()).unwrap();
    json!([header["cluster_id"], header["member_id"]])
}

/// Starts a member on etcd's directory, and compares responses and ids.
async fn check_takeover(config: kijabi_server::Config, responses: &Path) {
    let member = Member::start(config).await.unwrap();
    compare(&member, responses).await;
    let mut list = post("/v3/cluster/member/list", &json!({}));
    list.headers_mut().insert("authorization", token(&member, "root").await);
    let (_, _, list) = read(send(&member, list).await).await;
    let list: Value = serde_json::from_str(&list).unwrap();
    let header = &list["header"];
    assert_eq!(json!([header["cluster_id"], header["member_id"]]), ids(responses));
    assert_eq!(list["members"][0]["ID"], header["member_id"]);
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_continues_where_etcd_stopped() {
    for name in ["etcd-3.5", "etcd-3.6-snapshots"] {
        let files = unpacked(name);
        let data = files.path().join("data");
        let before = contents(&data.join("member"));
        // The second start takes nothing over.
        for _ in 0..2 {
            check_takeover(config(files.path()), &files.path().join("answers.json")).await;
        }
        assert!(contents(&data.join("member.etcd")) == before, "{name}: etcd's files changed");
        assert!(!data.join("member.new").exists() && !data.join("member.etcd.2").exists());
        // Roll back to etcd's files, and take over again.
        fs::rename(data.join("member"), data.join("member.kijabi")).unwrap();
        fs::rename(data.join("member.etcd"), data.join("member")).unwrap();
        check_takeover(config(files.path()), &files.path().join("answers.json")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_takeover_is_restarted_or_completed() {
    let files = unpacked("etcd-3.6");
    let (data, responses) = (files.path().join("data"), files.path().join("answers.json"));
    // With a separate WAL directory, which then holds both WALs.
    let wal_dir = files.path().join("wal");
    fs::rename(data.join("member/wal"), &wal_dir).unwrap();
    let mut config = config(files.path());
    config.wal_dir = Some(wal_dir.clone());
    let log = contents(&wal_dir);
    // Interrupted midway, with a partial state and WAL.
    fs::create_dir_all(data.join("member.new/snap/state-1")).unwrap();
    fs::write(data.join("member.new/snap/state-1/CURRENT"), "MANIFEST-000001\n").unwrap();
    fs::write(wal_dir.join("0000000000000001.wal"), "half").unwrap();
    check_takeover(config.clone(), &responses).await;
    // Interrupted before the final rename.
    fs::rename(data.join("member"), data.join("member.new")).unwrap();
    check_takeover(config, &responses).await;
    assert!(data.join("member.etcd").exists() && !data.join("member.etcd.2").exists());
    let kept = contents(&wal_dir.join("member.etcd"));
    assert!(log.iter().all(|(name, file)| name.extension().is_none_or(|kind| kind != "wal")
        || kept.get(name) == Some(file)));
}
