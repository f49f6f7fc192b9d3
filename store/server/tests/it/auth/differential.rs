//! Sends the same auth and KV requests to Debian's etcd and to our member. Codes, messages and
//! responses must match byte for byte, except for ids, terms and tokens.
//!
//! Debian's etcd is 3.4. Where 3.6 differs (nested transactions, leases, compaction, the member
//! list, `AuthStatus`, permissions on empty ranges, an old token during a login or with auth
//! disabled), the permission matrix and the responses recorded from 3.6 apply.

use std::collections::BTreeMap;

use kijabi_harness::member::{self, Kind};
use kijabi_harness::raw_client::RawClient;
use kijabi_harness::request::{self, op};
use kijabi_proto::authpb::{Permission, UserAddOptions};
use kijabi_proto::etcdserverpb as pb;
use kijabi_server::Member;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use super::fixture::{AUTH, config};

/// One request of the script.
struct Step {
    name: String,
    caller: &'static str,
    path: String,
    message: Vec<u8>,
}

/// A caller without a token.
const ANONYMOUS: &str = "";

#[derive(Default)]
struct Script {
    steps: Vec<Step>,
    caller: &'static str,
}

impl Script {
    fn step(&mut self, path: &str, message: &impl Message) {
        let (caller, message) = (self.caller, message.encode_to_vec());
        let name = format!("{} as {caller:?}: {path}", self.steps.len());
        self.steps.push(Step { name, caller, path: path.to_owned(), message });
    }

    fn auth(&mut self, method: &str, message: &impl Message) {
        self.step(&format!("{AUTH}/{method}"), message);
    }

    fn log_in(&mut self, name: &str, password: &str) {
        let (name, password) = (name.into(), password.into());
        self.auth("Authenticate", &pb::AuthenticateRequest { name, password });
    }

    fn user_add(&mut self, name: &str, password: &str) {
        let (name, password) = (name.into(), password.into());
        self.auth("UserAdd", &pb::AuthUserAddRequest { name, password, ..Default::default() });
    }

    fn user(&mut self, name: &str) {
        self.auth("UserGet", &pb::AuthUserGetRequest { name: name.into() });
    }

    fn role(&mut self, role: &str) {
        self.auth("RoleGet", &pb::AuthRoleGetRequest { role: role.into() });
    }

    fn role_add(&mut self, name: &str) {
        self.auth("RoleAdd", &pb::AuthRoleAddRequest { name: name.into() });
    }

    fn user_grant(&mut self, user: &str, role: &str) {
        let (user, role) = (user.into(), role.into());
        self.auth("UserGrantRole", &pb::AuthUserGrantRoleRequest { user, role });
    }

    fn user_revoke(&mut self, name: &str, role: &str) {
        let (name, role) = (name.into(), role.into());
        self.auth("UserRevokeRole", &pb::AuthUserRevokeRoleRequest { name, role });
    }

    fn password(&mut self, name: &str, password: &str) {
        let (name, password) = (name.into(), password.into());
        let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        self.auth("UserChangePassword", &request);
    }

    fn grant(&mut self, role: &str, kind: i32, key: &str, end: &str) {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        let perm = Some(Permission { perm_type: kind, key, range_end });
        let request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm };
        self.auth("RoleGrantPermission", &request);
    }

    fn revoke(&mut self, role: &str, key: &str, end: &str) {
        let (role, key) = (role.into(), key.to_owned().into());
        let range_end = end.to_owned().into();
        let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
        self.auth("RoleRevokePermission", &request);
    }

    fn range(&mut self, key: &str, end: &str) {
        self.step("/etcdserverpb.KV/Range", &request::span(key, end));
    }

    fn put(&mut self, key: &str, prev_kv: bool) {
        self.step("/etcdserverpb.KV/Put", &pb::PutRequest { prev_kv, ..request::put(key, "v") });
    }

    fn delete(&mut self, key: &str, end: &str, prev_kv: bool) {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv };
        self.step("/etcdserverpb.KV/DeleteRange", &request);
    }

    fn txn(&mut self, compared: &str, read: &str, written: &str) {
        use pb::request_op::Request as Op;
        let compare = pb::Compare { key: compared.to_owned().into(), ..Default::default() };
        let request = pb::TxnRequest {
            compare: vec![compare],
            success: vec![op(Op::RequestRange(request::get(read)))],
            failure: vec![op(Op::RequestPut(request::put(written, "")))],
        };
        self.step("/etcdserverpb.KV/Txn", &request);
    }

    /// Tests a user's permissions on many keys and ranges.
    fn try_keys(&mut self, caller: &'static str) {
        self.caller = caller;
        for (key, end) in [
            ("a", ""),
            ("m", ""),
            ("z", ""),
            ("m", "n"),
            ("m", "o"),
            ("a", "z"),
            ("m", "\0"),
            ("z", "\0"),
            ("\0", "\0"),
            ("", ""),
            ("one", ""),
            ("one", "\0"),
            ("one", "onf"),
            ("one", "one\0"),
        ] {
            self.range(key, end);
            self.delete(key, end, false);
            self.delete(key, end, true);
        }
        for key in ["a", "m", "z", "one", "w", ""] {
            self.put(key, false);
            self.put(key, true);
        }
        for (compared, read, written) in
            [("m", "m", "m"), ("a", "m", "m"), ("m", "a", "m"), ("m", "m", "a"), ("w", "m", "w")]
        {
            self.txn(compared, read, written);
        }
    }
}

fn with_auth_disabled(script: &mut Script) {
    script.log_in("root", "pw");
    script.auth("AuthEnable", &pb::AuthEnableRequest {});
    script.auth("AuthDisable", &pb::AuthDisableRequest {});
    script.auth("UserList", &pb::AuthUserListRequest {});
    script.auth("RoleList", &pb::AuthRoleListRequest {});
    script.user_add("", "pw");
    script.user_add("root", "pw");
    script.user_add("root", "pw");
    script.auth("AuthEnable", &pb::AuthEnableRequest {});
    script.user_grant("root", "ghost");
    script.user_grant("ghost", "root");
    script.user_grant("root", "root");
    script.user_grant("root", "root");
    script.user("root");
    script.user("ghost");
    script.role("root");
    script.role_add("root");
    script.role_add("");
    for role in ["zebra", "middle", "aardvark"] {
        script.role_add(role);
        script.role_add(role);
    }
    script.auth("RoleList", &pb::AuthRoleListRequest {});
    for (user, password) in [("alice", "a1"), ("bob", "b1"), ("carol", ""), ("dän ny", "ü")] {
        script.user_add(user, password);
        script.user_grant(user, "middle");
        script.user_grant(user, "aardvark");
        script.user_grant(user, "zebra");
        script.user(user);
    }
    let options = Some(UserAddOptions { no_password: true });
    let user = pb::AuthUserAddRequest { name: "erin".into(), options, ..Default::default() };
    script.auth("UserAdd", &user);
    script.user_revoke("bob", "middle");
    script.user_revoke("bob", "middle");
    script.user_revoke("ghost", "middle");
    script.user_revoke("bob", "zebra");
    script.user("bob");
    for (role, kind, key, end) in [
        ("ghost", 0, "a", ""),
        ("middle", 2, "m", "n"),
        ("middle", 0, "n", "o"),
        ("middle", 0, "one", ""),
        ("middle", 1, "w", ""),
        ("middle", 1, "one", ""),
        ("middle", 2, "one", ""),
        ("aardvark", 0, "b", "\0"),
        ("aardvark", 0, "a", "ab"),
        ("zebra", 0, "q", ""),
    ] {
        script.grant(role, kind, key, end);
        script.role(role);
    }
    script.revoke("ghost", "a", "");
    script.revoke("aardvark", "b", "");
    script.revoke("aardvark", "b", "\0");
    script.revoke("aardvark", "b", "\0");
    script.role("aardvark");
    script.password("ghost", "x");
    script.password("bob", "b2");
    script.auth("RoleDelete", &pb::AuthRoleDeleteRequest { role: "ghost".into() });
    script.auth("UserDelete", &pb::AuthUserDeleteRequest { name: "ghost".into() });
    script.put("m", false);
    script.put("one", false);
}

fn with_auth_enabled(script: &mut Script) {
    script.auth("AuthEnable", &pb::AuthEnableRequest {});
    for (user, password) in [
        ("ghost", "x"),
        ("alice", ""),
        ("alice", "A1"),
        ("erin", ""),
        ("bob", "b1"),
        ("", ""),
        ("root", "pw"),
        ("alice", "a1"),
        ("bob", "b2"),
        ("carol", ""),
        ("dän ny", "ü"),
    ] {
        script.log_in(user, password);
    }
    script.caller = "no such token";
    script.range("m", "");
    script.put("m", false);
    for caller in [ANONYMOUS, "alice", "bob", "root"] {
        script.try_keys(caller);
        script.user("alice");
        script.user("root");
        script.role("middle");
        script.role("zebra");
        script.role("ghost");
        script.auth("UserList", &pb::AuthUserListRequest {});
        script.auth("RoleList", &pb::AuthRoleListRequest {});
    }
    for caller in [ANONYMOUS, "alice"] {
        script.caller = caller;
        script.user_add("frank", "x");
        script.password("alice", "mine");
        script.user_grant("alice", "root");
        script.user_revoke("root", "root");
        script.role_add("x");
        script.grant("middle", 2, "\0", "\0");
        script.revoke("middle", "m", "n");
        script.auth("RoleDelete", &pb::AuthRoleDeleteRequest { role: "root".into() });
        script.auth("UserDelete", &pb::AuthUserDeleteRequest { name: "root".into() });
        script.auth("AuthDisable", &pb::AuthDisableRequest {});
    }
}

fn permission_changes(script: &mut Script) {
    script.caller = "root";
    script.auth("UserDelete", &pb::AuthUserDeleteRequest { name: "root".into() });
    script.auth("RoleDelete", &pb::AuthRoleDeleteRequest { role: "root".into() });
    script.user_revoke("root", "root");
    script.revoke("middle", "m", "n");
    script.caller = "alice";
    script.range("m", "");
    script.range("n", "");
    script.caller = "root";
    script.grant("middle", 2, "m", "n");
    script.user_revoke("alice", "middle");
    script.caller = "alice";
    script.range("m", "");
    script.role("middle");
    script.caller = "root";
    script.auth("RoleDelete", &pb::AuthRoleDeleteRequest { role: "zebra".into() });
    script.user("carol");
    // Changing a password or deleting a user invalidates the tokens.
    script.password("carol", "new");
    script.auth("UserDelete", &pb::AuthUserDeleteRequest { name: "bob".into() });
    for caller in ["carol", "bob"] {
        script.caller = caller;
        script.range("m", "");
    }
    script.caller = ANONYMOUS;
    script.log_in("carol", "");
    script.log_in("carol", "new");
    script.log_in("bob", "b2");
    script.caller = "carol";
    script.range("m", "");
    script.caller = "root";
    script.auth("UserList", &pb::AuthUserListRequest {});
    script.auth("AuthDisable", &pb::AuthDisableRequest {});
    script.caller = ANONYMOUS;
    script.range("m", "");
    script.auth("AuthDisable", &pb::AuthDisableRequest {});
    script.auth("UserDelete", &pb::AuthUserDeleteRequest { name: "root".into() });
    script.auth("AuthEnable", &pb::AuthEnableRequest {});
}

/// A server and the tokens that it has issued.
struct Server {
    client: RawClient,
    tokens: BTreeMap<String, String>,
}

impl Server {
    /// The normalized response.
    async fn call(&mut self, step: &Step) -> String {
        let token = match step.caller {
            ANONYMOUS => None,
            caller => Some(self.tokens.get(caller).map_or("nonsense", String::as_str)),
        };
        let response = self.client.call(&step.path, &step.message, token).await;
        let logs_in = step.path.ends_with("/Authenticate");
        match response {
            Ok(Some(bytes)) => {
                if logs_in {
                    let name = pb::AuthenticateRequest::decode(&step.message[..]).unwrap().name;
                    let response = pb::AuthenticateResponse::decode(bytes.clone()).unwrap();
                    self.tokens.insert(name, response.token);
                }
                normalize(&bytes, logs_in)
            }
            Ok(None) => "nothing".into(),
            Err(status) => format!("{:?} {}", status.code(), status.message()),
        }
    }
}

/// The revision of the header, and all other fields but a token.
fn normalize(bytes: &[u8], has_token: bool) -> String {
    let mut rest = bytes;
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let field = rest;
        let (number, kind) = decode_key(&mut rest).unwrap();
        let start = rest;
        skip_field(kind, number, &mut rest, DecodeContext::default()).unwrap();
        let value = &start[..start.len() - rest.len()];
        match number {
            1 if kind == WireType::LengthDelimited => {
                let mut value = value;
                let header: pb::ResponseHeader = {
                    let length = prost::decode_length_delimiter(&mut value).unwrap();
                    pb::ResponseHeader::decode(&value[..length]).unwrap()
                };
                fields.push(format!("revision {}", header.revision));
            }
            2 if has_token => fields.push("a token".into()),
            _ => fields.push(format!("{:?}", &field[..field.len() - rest.len()])),
        }
    }
    fields.join(" ")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.4"]
async fn auth_responses_match_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = member::Member::start_with(Kind::Line(&["etcd"]), &["--bcrypt-cost=4"]);
    let client = RawClient::connect(&etcd.url).await;
    let mut theirs = Server { client, tokens: BTreeMap::new() };
    let member = Member::start(config(dir.path())).await.unwrap();
    let client = RawClient::connect(&member.client_urls()[0]).await;
    let mut ours = Server { client, tokens: BTreeMap::new() };
    let mut script = Script::default();
    with_auth_disabled(&mut script);
    with_auth_enabled(&mut script);
    permission_changes(&mut script);
    let mut differences = Vec::new();
    for step in &script.steps {
        let (expected, actual) = (theirs.call(step).await, ours.call(step).await);
        if expected != actual {
            let name = &step.name;
            differences.push(format!("{name}\n  etcd: {expected}\n  ours: {actual}"));
        }
    }
    member.shutdown().await;
    let (differ, all) = (differences.len(), script.steps.len());
    assert!(all > 300 && differ == 0, "{differ} of {all} differ:\n{}", differences.join("\n"));
}
