//! Replays a log written with auth enabled onto a state that lags behind it.

use std::fmt::Write as _;

use kijabi_harness::files::copy_directory;
use kijabi_harness::raw_client::RawClient;
use kijabi_harness::request;
use kijabi_proto::etcdserverpb as pb;
use kijabi_server::Member;

use super::fixture::{self, AUTH, Fixture, PASSWORD, log_in, revoke_role};
use super::{BAD_TOKEN, DENIED};

async fn put(client: &RawClient, key: &str, token: &str) -> Result<(), (tonic::Code, String)> {
    let message = prost::Message::encode_to_vec(&request::put(key, "v"));
    let response = client.call("/etcdserverpb.KV/Put", &message, Some(token)).await;
    response.map(drop).map_err(|status| (status.code(), status.message().to_owned()))
}

/// Describes the keys, users and roles.
async fn dump(client: &RawClient, root: &str) -> String {
    let hash = pb::HashKvRequest::default();
    let path = "/etcdserverpb.Maintenance/HashKV";
    let hash: pb::HashKvResponse = client.call_ok(path, &hash, Some(root)).await;
    let mut text = format!("{} at {}", hash.hash, hash.hash_revision);
    let list = pb::AuthUserListRequest::default();
    let users: pb::AuthUserListResponse =
        client.call_ok(&format!("{AUTH}/UserList"), &list, Some(root)).await;
    for name in users.users {
        let get = pb::AuthUserGetRequest { name: name.clone() };
        let user: pb::AuthUserGetResponse =
            client.call_ok(&format!("{AUTH}/UserGet"), &get, Some(root)).await;
        write!(text, "; {name}: {:?}", user.roles).unwrap();
    }
    let get = pb::AuthRoleGetRequest { role: "keys".into() };
    let role: pb::AuthRoleGetResponse =
        client.call_ok(&format!("{AUTH}/RoleGet"), &get, Some(root)).await;
    let status = pb::AuthStatusRequest {};
    let status: pb::AuthStatusResponse =
        client.call_ok(&format!("{AUTH}/AuthStatus"), &status, Some(root)).await;
    format!("{text}; {:?}; {} at {}", role.perm, status.enabled, status.auth_revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn replaying_a_log_with_auth_gives_the_same_state() {
    let fixture = Fixture::start(|_, _| {}).await;
    let client = &fixture.client;
    let denied = || Err((DENIED.0, DENIED.1.to_owned()));
    let root = log_in(client, "root").await;
    let (alice, carol) = (log_in(client, "alice").await, log_in(client, "carol").await);
    // Allowed, denied at apply time, and allowed until the role is revoked.
    assert_eq!(put(client, "k/alice", &alice).await, Ok(()));
    assert_eq!(put(client, "other", &alice).await, denied());
    assert_eq!(put(client, "k/carol", &carol).await, Ok(()));
    revoke_role(client, "carol", &root).await;
    assert_eq!(put(client, "k/carol/late", &carol).await, denied());
    let delete = pb::AuthUserDeleteRequest { name: "dave".into() };
    let _: pb::AuthUserDeleteResponse =
        client.call_ok(&format!("{AUTH}/UserDelete"), &delete, Some(&root)).await;
    let change = pb::AuthUserChangePasswordRequest {
        name: "bob".into(),
        password: format!("{PASSWORD}new"),
        ..Default::default()
    };
    let _: pb::AuthUserChangePasswordResponse =
        client.call_ok(&format!("{AUTH}/UserChangePassword"), &change, Some(&root)).await;
    let before = dump(client, &root).await;

    // What a crash would leave: the log is on the disk, the state is as it was at the start.
    let copied = tempfile::tempdir().unwrap();
    copy_directory(&fixture.dir.path().join("data"), &copied.path().join("data"));
    fixture.member.shutdown().await;
    let member = Member::start(fixture::config(copied.path())).await.unwrap();
    let client = RawClient::connect(&member.client_urls()[0]).await;
    let again = log_in(&client, "root").await;
    assert_eq!(dump(&client, &again).await, before);
    let alice = log_in(&client, "alice").await;
    assert_eq!(put(&client, "k/alice", &alice).await, Ok(()));
    assert_eq!(put(&client, "other", &alice).await, denied());
    let carol = log_in(&client, "carol").await;
    assert_eq!(put(&client, "k/carol", &carol).await, denied());
    for (name, password) in [("dave", "dave"), ("bob", "bob")] {
        let password = format!("{PASSWORD}{password}");
        let request = pb::AuthenticateRequest { name: name.into(), password };
        let message = prost::Message::encode_to_vec(&request);
        let rejected =
            client.call(&format!("{AUTH}/Authenticate"), &message, None).await.unwrap_err();
        let text = "etcdserver: authentication failed, invalid user ID or password";
        assert_eq!(rejected.message(), text, "{name}");
    }
    let forged = put(&client, "k/x", "abcdefghijklmnop.7").await;
    assert_eq!(forged, Err((BAD_TOKEN.0, BAD_TOKEN.1.to_owned())));
    member.shutdown().await;
}
