//! The permission matrix: each RPC with each kind of caller, on one member and on three.

mod backups;
mod certificates;
mod differential;
mod fixture;
mod replay;
mod rpcs;

use std::collections::BTreeSet;
use std::path::Path;

use kijabi_harness::embedded::Cluster;
use kijabi_harness::files::contents;
use kijabi_harness::raw_client::RawClient;
use kijabi_harness::web;
use kijabi_proto::etcdserverpb as pb;
use prost::Message as _;
use tonic::{Code, Status};
use tracing_subscriber::EnvFilter;

use fixture::{AUTH, Fixture, PASSWORD, lease, log_in, revoke_role};
use rpcs::{Requirement, Row, rows};

/// The auth errors.
const NO_NAME: (Code, &str) = (Code::InvalidArgument, "etcdserver: user name is empty");
const BAD_TOKEN: (Code, &str) = (Code::Unauthenticated, "etcdserver: invalid auth token");
const DENIED: (Code, &str) = (Code::PermissionDenied, "etcdserver: permission denied");
const OLD_REVISION: (Code, &str) =
    (Code::InvalidArgument, "etcdserver: revision of auth store is old");

type AuthFailure = Option<(Code, &'static str)>;

/// The auth error in a response; `None` for any other result.
fn auth_failure(row: &Row, result: Result<Option<bytes::Bytes>, Status>) -> AuthFailure {
    let known = |code: Option<Code>, text: &str| {
        let all = [NO_NAME, BAD_TOKEN, DENIED, OLD_REVISION];
        all.into_iter().find(|(c, t)| *t == text && code.is_none_or(|code| code == *c))
    };
    match result {
        // As in etcd, Lock and Election keep only the error's message.
        Err(status) if row.path.starts_with("/v3") => known(None, status.message()),
        Err(status) => known(Some(status.code()), status.message()),
        // A watch is rejected in its first response.
        Ok(Some(bytes)) if row.path.ends_with("Watch/Watch") => {
            let response = pb::WatchResponse::decode(bytes).unwrap();
            let (_, text) = response.cancel_reason.split_once(" desc = ")?;
            assert!(response.created && response.canceled && response.watch_id == -1);
            known(None, text)
        }
        Ok(_) => None,
    }
}

/// Calls every RPC as one caller, and compares the auth errors with `expected`.
async fn check(
    client: &RawClient,
    caller: &str,
    token: Option<&str>,
    lease: i64,
    expected: impl Fn(&Row) -> AuthFailure,
) {
    for row in rows(lease) {
        let response = client.call(&row.path, &row.message, token).await;
        let context = format!("{caller} {} {response:?}", row.path);
        assert_eq!(auth_failure(&row, response), expected(&row), "{context}");
    }
}

#[test]
fn matrix_covers_every_rpc() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    let files = ["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"];
    let mut served = BTreeSet::new();
    for file in &protox::compile(files, [root]).unwrap().file {
        for service in &file.service {
            let path_of = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            served.extend(service.method.iter().map(|method| path_of(method.name())));
        }
    }
    let covered: BTreeSet<String> = rows(1).into_iter().map(|row| row.path).collect();
    assert_eq!(covered, served);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_rpc_enforces_its_requirement() {
    let fixture = Fixture::start(|_, _| {}).await;
    let client = &fixture.client;
    let (root, alice, bob) =
        (log_in(client, "root").await, log_in(client, "alice").await, log_in(client, "bob").await);
    let (carol, dave) = (log_in(client, "carol").await, log_in(client, "dave").await);
    // Revoke Carol's role, and delete Dave, which invalidates his token.
    revoke_role(client, "carol", &root).await;
    let path = format!("{AUTH}/UserDelete");
    let delete = pb::AuthUserDeleteRequest { name: "dave".into() };
    let _: pb::AuthUserDeleteResponse = client.call_ok(&path, &delete, Some(&root)).await;

    let lease = lease(client, &root).await;
    check(client, "nobody", None, lease, |row| match row.requirement {
        Requirement::Open | Requirement::Any => None,
        Requirement::Login | Requirement::Keys | Requirement::Own | Requirement::Admin => {
            Some(NO_NAME)
        }
    })
    .await;
    let longest = "x".repeat(10_000);
    let forged = format!("{}.18446744073709551615", alice.split_once('.').unwrap().0);
    assert_ne!(forged, alice);
    for (caller, token) in [
        ("an empty token", ""),
        ("no token of ours", "nonsense"),
        ("an unknown token", "abcdefghijklmnop.7"),
        ("an unknown token of the future", "abcdefghijklmnop.18446744073709551615"),
        ("a long token", &longest),
        ("a user that is gone", &dave),
    ] {
        check(client, caller, Some(token), lease, |row| match row.requirement {
            Requirement::Open => None,
            _ => Some(BAD_TOKEN),
        })
        .await;
    }
    for (caller, token) in [("no role", &bob), ("a role taken away", &carol)] {
        check(client, caller, Some(token), lease, |row| match row.requirement {
            Requirement::Open | Requirement::Any | Requirement::Login => None,
            Requirement::Keys | Requirement::Own | Requirement::Admin => Some(DENIED),
        })
        .await;
    }
    check(client, "a role with the keys", Some(&alice), lease, |row| match row.requirement {
        Requirement::Open | Requirement::Any | Requirement::Login | Requirement::Keys => None,
        Requirement::Own | Requirement::Admin => Some(DENIED),
    })
    .await;
    check(client, "root", Some(&root), lease, |_| None).await;
    fixture.member.shutdown().await;
}

/// A JWT stays valid after an auth change, but loses its key permissions.
#[tokio::test(flavor = "multi_thread")]
async fn token_with_an_old_auth_revision_has_no_key_permissions() {
    let fixture = Fixture::start(|config, dir| {
        let key = dir.join("jwt.key");
        std::fs::write(&key, "a secret of the members").unwrap();
        config.auth_token = format!("jwt,sign-method=HS256,priv-key={}", key.display());
    })
    .await;
    let client = &fixture.client;
    let (root, alice) = (log_in(client, "root").await, log_in(client, "alice").await);
    let lease = lease(client, &root).await;
    revoke_role(client, "carol", &root).await;
    check(client, "alice with an old token", Some(&alice), lease, |row| match row.requirement {
        Requirement::Open | Requirement::Any | Requirement::Login => None,
        Requirement::Keys => Some(OLD_REVISION),
        Requirement::Own | Requirement::Admin => Some(DENIED),
    })
    .await;
    // The root role is checked against the current state.
    let of_leases = |row: &Row| row.path.contains("Lease/");
    check(client, "root with an old token", Some(&root), lease, |row| match row.requirement {
        Requirement::Keys if !of_leases(row) && !row.path.starts_with("/v3") => Some(OLD_REVISION),
        // Auth has been disabled by the time these run.
        _ => None,
    })
    .await;
    fixture.member.shutdown().await;
}

/// As in etcd, tokens and their invalidation are replicated.
#[tokio::test(flavor = "multi_thread")]
async fn token_is_valid_on_all_members_at_once() {
    let cluster = Cluster::start_with(3, |config| config.bcrypt_cost = 4).await;
    let mut clients = Vec::new();
    for number in 0..3 {
        clients.push(RawClient::connect(&cluster.member(number).client_urls()[0]).await);
    }
    fixture::set_up(&clients[0]).await;
    let put = pb::PutRequest { key: "k/a".into(), value: "v".into(), ..Default::default() };
    let range = pb::RangeRequest { key: "k/a".into(), ..Default::default() };
    for round in 0..20 {
        for login in 0..3 {
            let token = log_in(&clients[login], "alice").await;
            for client in &clients {
                let _: pb::PutResponse =
                    client.call_ok("/etcdserverpb.KV/Put", &put, Some(&token)).await;
                let read: pb::RangeResponse =
                    client.call_ok("/etcdserverpb.KV/Range", &range, Some(&token)).await;
                assert_eq!(read.count, 1, "round {round}");
            }
        }
    }
    let (root, alice) = (log_in(&clients[1], "root").await, log_in(&clients[2], "alice").await);
    revoke_role(&clients[0], "alice", &root).await;
    for client in &clients {
        for (path, message) in [
            ("/etcdserverpb.KV/Put", put.encode_to_vec()),
            ("/etcdserverpb.KV/Range", range.encode_to_vec()),
        ] {
            // A member that has not applied the change yet reports an old auth revision.
            let status = client.call(path, &message, Some(&alice)).await.unwrap_err();
            let error = (status.code(), status.message());
            assert!([DENIED, OLD_REVISION].contains(&error), "{path} {status:?}");
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn passwords_and_tokens_are_never_logged_or_stored() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter("trace")
        .with_ansi(false)
        .with_writer(log.reopen().unwrap())
        .with_filter_reloading();
    let filter = subscriber.reload_handle();
    tracing::subscriber::set_global_default(subscriber.finish()).unwrap();
    let fixture = Fixture::start(|_, _| {}).await;
    let client = &fixture.client;
    let token = log_in(client, "alice").await;
    let put = pb::PutRequest { key: "k/a".into(), ..Default::default() };
    let _: pb::PutResponse = client.call_ok("/etcdserverpb.KV/Put", &put, Some(&token)).await;
    let invalid =
        pb::AuthenticateRequest { name: "alice".into(), password: format!("{PASSWORD}x") };
    client.call(&format!("{AUTH}/Authenticate"), &invalid.encode_to_vec(), None).await.unwrap_err();
    let (_, metrics) = web::get(&fixture.member, "/metrics").await;
    let debug = debug_texts(&token);
    fixture.member.shutdown().await;
    // The subscriber stays, and would keep every line of the later tests.
    filter.reload(EnvFilter::new("off")).unwrap();

    let (secret, _) = token.split_once('.').unwrap();
    let mut outputs = vec![
        ("the log".to_owned(), std::fs::read(&log).unwrap()),
        ("the metrics".to_owned(), metrics.into_bytes()),
        ("Debug".to_owned(), debug.into_bytes()),
    ];
    let files = contents(&fixture.dir.path().join("data")).into_iter();
    outputs.extend(files.map(|(path, content)| (path.display().to_string(), content)));
    assert!(outputs.len() > 5, "the data directory could not be read");
    for (name, content) in &outputs {
        for needle in [PASSWORD, secret] {
            let found = content.windows(needle.len()).any(|window| window == needle.as_bytes());
            assert!(!found, "{needle:?} is in {name}");
        }
    }
    // Check that the search can find data at all.
    assert!(outputs.iter().any(|(_, content)| content.windows(3).any(|w| w == b"k/a")));
}

/// The `Debug` output of the messages that hold secrets.
fn debug_texts(token: &str) -> String {
    let (name, password) = (String::from("alice"), PASSWORD.to_owned());
    let login = pb::AuthenticateRequest { name: name.clone(), password: password.clone() };
    let response = pb::AuthenticateResponse { header: None, token: token.to_owned() };
    let user = pb::AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        hashed_password: password.clone(),
        options: None,
    };
    let change = pb::AuthUserChangePasswordRequest {
        name,
        password: password.clone(),
        hashed_password: password.clone(),
    };
    let row = kijabi_proto::authpb::User { password: password.into(), ..Default::default() };
    format!("{login:?} {response:?} {user:?} {change:?} {row:?}")
}
