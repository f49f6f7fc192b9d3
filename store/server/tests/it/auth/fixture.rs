//! A member with auth enabled, and its users.

use kijabi_harness::embedded;
use kijabi_harness::raw_client::RawClient;
use kijabi_proto::authpb::Permission;
use kijabi_proto::etcdserverpb as pb;
use kijabi_server::{Config, Member};

/// A member on which `root` and `alice` can log in; `alice` may read and write what begins with `k/`.
pub(crate) struct Fixture {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) member: Member,
    pub(crate) client: RawClient,
}

pub(crate) const AUTH: &str = "/etcdserverpb.Auth";

/// Every user's password begins like this, and ends with its name.
pub(crate) const PASSWORD: &str = "correct-horse-battery-";

pub(crate) fn config(dir: &std::path::Path) -> Config {
    Config { bcrypt_cost: 4, ..embedded::config(dir) }
}

impl Fixture {
    pub(crate) async fn start(adjust: impl FnOnce(&mut Config, &std::path::Path)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        adjust(&mut config, dir.path());
        let member = Member::start(config).await.unwrap();
        let client = RawClient::connect(&member.client_urls()[0]).await;
        set_up(&client).await;
        Self { dir, member, client }
    }
}

/// Creates the users and enables auth.
pub(crate) async fn set_up(client: &RawClient) {
    for user in ["root", "alice", "bob", "carol", "dave"] {
        add_user(client, user, None).await;
    }
    let role = pb::AuthRoleAddRequest { name: "keys".into() };
    let _: pb::AuthRoleAddResponse = client.call_ok(&format!("{AUTH}/RoleAdd"), &role, None).await;
    let perm = Permission { perm_type: 2, key: "k/".into(), range_end: "k0".into() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "keys".into(), perm: Some(perm) };
    let path = format!("{AUTH}/RoleGrantPermission");
    let _: pb::AuthRoleGrantPermissionResponse = client.call_ok(&path, &grant, None).await;
    for (user, role) in [("root", "root"), ("alice", "keys"), ("carol", "keys"), ("dave", "keys")] {
        grant_role(client, user, role).await;
    }
    let enable = pb::AuthEnableRequest {};
    let _: pb::AuthEnableResponse =
        client.call_ok(&format!("{AUTH}/AuthEnable"), &enable, None).await;
}

async fn add_user(client: &RawClient, name: &str, token: Option<&str>) {
    let password = format!("{PASSWORD}{name}");
    let user = pb::AuthUserAddRequest { name: name.into(), password, ..Default::default() };
    let _: pb::AuthUserAddResponse = client.call_ok(&format!("{AUTH}/UserAdd"), &user, token).await;
}

async fn grant_role(client: &RawClient, user: &str, role: &str) {
    let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    let path = format!("{AUTH}/UserGrantRole");
    let _: pb::AuthUserGrantRoleResponse = client.call_ok(&path, &grant, None).await;
}

/// Revokes a user's role.
pub(crate) async fn revoke_role(client: &RawClient, name: &str, root: &str) {
    let revoke = pb::AuthUserRevokeRoleRequest { name: name.into(), role: "keys".into() };
    let path = format!("{AUTH}/UserRevokeRole");
    let _: pb::AuthUserRevokeRoleResponse = client.call_ok(&path, &revoke, Some(root)).await;
}

/// A new token of a user.
pub(crate) async fn log_in(client: &RawClient, name: &str) -> String {
    let password = format!("{PASSWORD}{name}");
    let request = pb::AuthenticateRequest { name: name.into(), password };
    let path = format!("{AUTH}/Authenticate");
    let response: pb::AuthenticateResponse = client.call_ok(&path, &request, None).await;
    response.token
}

/// A new lease with a key under `k/` on it.
pub(crate) async fn lease(client: &RawClient, root: &str) -> i64 {
    let grant = pb::LeaseGrantRequest { id: 0, ttl: 600 };
    let path = "/etcdserverpb.Lease/LeaseGrant";
    let granted: pb::LeaseGrantResponse = client.call_ok(path, &grant, Some(root)).await;
    let key = format!("k/lease/{}", granted.id).into();
    let put = pb::PutRequest { key, lease: granted.id, ..Default::default() };
    let _: pb::PutResponse = client.call_ok("/etcdserverpb.KV/Put", &put, Some(root)).await;
    granted.id
}
