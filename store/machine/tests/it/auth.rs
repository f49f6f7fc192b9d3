//! Tests the auth store and permission checks.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::support;

use kijabi_machine::{AuthError, Caller, Error, Outcome};
use kijabi_proto::authpb::Permission;
use kijabi_proto::authpb::permission::Type;
use kijabi_proto::command::auth_change::Change;
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{AuthChange, AuthLogin, AuthUserCreate, AuthUserPassword, Command};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use support::Store;

fn user_create(name: &str) -> Change {
    let name = name.to_owned();
    Change::UserCreate(AuthUserCreate { name, password_hash: "$2a$".into(), no_password: false })
}

fn role_add(name: &str) -> Change {
    Change::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

fn user_grant(user: &str, role: &str) -> Change {
    Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn user_revoke(name: &str, role: &str) -> Change {
    Change::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })
}

fn role_grant(role: &str, kind: Type, key: &str, range_end: &str) -> Change {
    let perm = Some(Permission {
        perm_type: kind.into(),
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
    });
    Change::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

fn enable() -> Change {
    Change::Enable(pb::AuthEnableRequest {})
}

/// A store that applies requests as any caller.
struct Fixture(Store);

impl Fixture {
    fn new() -> Self {
        Self(Store::new())
    }

    /// Auth is enabled, and `alice` has the role `r`.
    fn with_auth(grants: &[(Type, &str, &str)]) -> Self {
        let mut fixture = Self::new();
        for change in [
            user_create("root"),
            user_grant("root", "root"),
            user_create("alice"),
            role_add("r"),
            user_grant("alice", "r"),
        ] {
            fixture.change(change).unwrap();
        }
        for (kind, key, end) in grants {
            fixture.change(role_grant("r", *kind, key, end)).unwrap();
        }
        fixture.change(enable()).unwrap();
        fixture
    }

    fn revision(&self) -> u64 {
        self.0.machine.auth().revision()
    }

    fn caller(&self, name: &str) -> Caller {
        Caller::User { name: name.into(), auth_revision: self.revision() }
    }

    fn change(&mut self, change: Change) -> Result<Outcome, Error> {
        self.change_as(&Caller::Member, change)
    }

    fn change_as(&mut self, caller: &Caller, change: Change) -> Result<Outcome, Error> {
        self.apply_as(caller, Request::Auth(AuthChange { change: Some(change) }))
    }

    fn apply_as(&mut self, caller: &Caller, request: Request) -> Result<Outcome, Error> {
        let command = Command { request: Some(request), ..Default::default() };
        self.0.apply_command(caller.clone().mark(command))
    }
}

fn auth_error<T: std::fmt::Debug>(result: Result<T, Error>) -> AuthError {
    match result {
        Err(Error::Auth(error)) => error,
        other => panic!("not refused by auth: {other:?}"),
    }
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), ..Default::default() }
}

fn delete(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    }
}

fn op(op: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(op) }
}

fn txn(success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
    let branch = |ops: Vec<Op>| ops.into_iter().map(op).collect();
    pb::TxnRequest { compare: vec![], success: branch(success), failure: branch(failure) }
}

#[test]
fn auth_revision_increments_as_in_etcd() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.revision(), 1);
    let rejected = AuthError::RootUserNotExist;
    assert_eq!(auth_error(fixture.change(enable())), rejected);
    let steps = [
        (user_create("root"), 2),
        (role_add("root"), 3),
        (user_grant("root", "root"), 4),
        // Granting a role twice changes nothing.
        (user_grant("root", "root"), 4),
        (role_add("r"), 5),
        (role_grant("r", Type::Read, "a", ""), 6),
        (role_grant("r", Type::Read, "a", ""), 7),
        (user_create("alice"), 8),
        (user_grant("alice", "r"), 9),
        // Enabling does not increment the revision; disabling does, once.
        (enable(), 9),
        (enable(), 9),
        (Change::Disable(pb::AuthDisableRequest {}), 10),
        (Change::Disable(pb::AuthDisableRequest {}), 10),
        (Change::RoleDelete(pb::AuthRoleDeleteRequest { role: "r".into() }), 11),
        (Change::UserDelete(pb::AuthUserDeleteRequest { name: "alice".into() }), 12),
    ];
    for (at, (change, revision)) in steps.into_iter().enumerate() {
        fixture.change(change).unwrap();
        assert_eq!(fixture.revision(), revision, "step {at}");
    }
    fixture.0.reopen();
    assert_eq!(fixture.revision(), 12);
    assert_eq!(fixture.0.machine.auth().user_names(), ["root"]);
}

#[test]
fn invalid_changes_are_rejected_and_keep_the_auth_revision() {
    let mut fixture = Fixture::with_auth(&[(Type::Read, "a", "")]);
    let before = fixture.revision();
    let name = |name: &str| name.to_owned();
    let delete_user = |name: String| Change::UserDelete(pb::AuthUserDeleteRequest { name });
    let delete_role = |role: String| Change::RoleDelete(pb::AuthRoleDeleteRequest { role });
    let revoke = |role: &str, key: &str| {
        let (role, key) = (name(role), name(key).into());
        let range_end = Default::default();
        Change::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end })
    };
    let password = |user: &str| {
        Change::UserPassword(AuthUserPassword { name: name(user), ..Default::default() })
    };
    let no_permission = pb::AuthRoleGrantPermissionRequest { name: name("r"), perm: None };
    let cases = [
        (user_create(""), AuthError::UserEmpty),
        (user_create("alice"), AuthError::UserAlreadyExists),
        (delete_user(name("ghost")), AuthError::UserNotFound),
        (delete_user(name("root")), AuthError::InvalidManagement),
        (password("ghost"), AuthError::UserNotFound),
        (user_grant("ghost", "r"), AuthError::UserNotFound),
        (user_grant("alice", "ghost"), AuthError::RoleNotFound),
        (user_revoke("ghost", "r"), AuthError::UserNotFound),
        (user_revoke("alice", "root"), AuthError::RoleNotGranted),
        (user_revoke("root", "root"), AuthError::InvalidManagement),
        (role_add(""), AuthError::RoleEmpty),
        (role_add("r"), AuthError::RoleAlreadyExists),
        (delete_role(name("ghost")), AuthError::RoleNotFound),
        (delete_role(name("root")), AuthError::InvalidManagement),
        (Change::RoleGrantPermission(no_permission), AuthError::PermissionNotGiven),
        (role_grant("ghost", Type::Read, "a", ""), AuthError::RoleNotFound),
        (role_grant("r", Type::Read, "", ""), AuthError::InvalidManagement),
        (role_grant("r", Type::Read, "b", "a"), AuthError::InvalidManagement),
        (role_grant("r", Type::Read, "a", "a"), AuthError::InvalidManagement),
        (revoke("ghost", "a"), AuthError::RoleNotFound),
        (revoke("r", "b"), AuthError::PermissionNotGranted),
    ];
    for (change, expected) in cases {
        assert_eq!(auth_error(fixture.change(change.clone())), expected, "{change:?}");
    }
    assert_eq!(fixture.revision(), before);
}

#[test]
fn repeated_grant_replaces_the_permission_with_the_same_range() {
    let mut fixture = Fixture::with_auth(&[
        (Type::Readwrite, "a", "b"),
        (Type::Readwrite, "a", "c"),
        (Type::Read, "a", "c"),
    ]);
    let permissions = fixture.0.machine.auth().role_permissions("r").unwrap();
    let kinds: Vec<_> = permissions.iter().map(Permission::perm_type).collect();
    assert_eq!(kinds, [Type::Readwrite, Type::Read]);
    let alice = fixture.caller("alice");
    let rejected = fixture.apply_as(&alice, Request::Put(put("b")));
    assert_eq!(auth_error(rejected), AuthError::PermissionDenied);
}

/// AUTH-1: a command that was authorized when proposed is checked again at apply time, with the
/// same result on every member.
#[test]
fn permissions_are_rechecked_at_apply_time() {
    let mut fixture = Fixture::with_auth(&[(Type::Readwrite, "a", "")]);
    let alice = fixture.caller("alice");
    fixture.apply_as(&alice, Request::Put(put("a"))).unwrap();
    // The role is revoked between the RPC's check and the commit.
    fixture.change(user_revoke("alice", "r")).unwrap();
    let late = fixture.apply_as(&alice, Request::Put(put("a")));
    assert_eq!(auth_error(late), AuthError::OldRevision);
    let renewed = fixture.caller("alice");
    let denied = fixture.apply_as(&renewed, Request::Put(put("a")));
    assert_eq!(auth_error(denied), AuthError::PermissionDenied);
    // A deleted user.
    fixture.change(Change::UserDelete(pb::AuthUserDeleteRequest { name: "alice".into() })).unwrap();
    let deleted = fixture.caller("alice");
    let denied = fixture.apply_as(&deleted, Request::Put(put("a")));
    assert_eq!(auth_error(denied), AuthError::PermissionDenied);
    let denied = fixture.change_as(&deleted, role_add("x"));
    assert_eq!(auth_error(denied), AuthError::UserNotFound);
    // A request admitted while auth was disabled.
    let anonymous = fixture.apply_as(&Caller::Anonymous, Request::Put(put("a")));
    assert_eq!(auth_error(anonymous), AuthError::UserEmpty);
    assert_eq!(fixture.0.machine.revision(), 2);
}

#[test]
fn admin_requests_need_root_unless_sent_by_a_member() {
    let mut fixture = Fixture::with_auth(&[(Type::Readwrite, "\0", "\0")]);
    let alice = fixture.caller("alice");
    let alarm = |action: pb::alarm_request::AlarmAction| {
        let alarm = pb::AlarmType::Nospace.into();
        Request::Alarm(pb::AlarmRequest { action: action.into(), member_id: 1, alarm })
    };
    let compaction = || Request::Compaction(pb::CompactionRequest { revision: 1, physical: false });
    let change = || Request::Auth(AuthChange { change: Some(role_add("x")) });
    let activate = || alarm(pb::alarm_request::AlarmAction::Activate);
    for request in
        [compaction(), activate(), change(), Request::LeaseRevokeMany(Default::default())]
    {
        let rejected = auth_error(fixture.apply_as(&alice, request.clone()));
        assert_eq!(rejected, AuthError::PermissionDenied, "{request:?}");
        let rejected = auth_error(fixture.apply_as(&Caller::Anonymous, request.clone()));
        assert_eq!(rejected, AuthError::UserEmpty, "{request:?}");
    }
    fixture.apply_as(&alice, alarm(pb::alarm_request::AlarmAction::Get)).unwrap();
    fixture.apply_as(&Caller::Member, compaction()).unwrap();
    let root = fixture.caller("root");
    fixture.apply_as(&root, change()).unwrap();
}

#[test]
fn users_and_roles_read_back() {
    let mut fixture = Fixture::with_auth(&[(Type::Read, "a", "b")]);
    let bob = AuthUserCreate { name: "bob".into(), no_password: true, ..Default::default() };
    fixture.change(Change::UserCreate(bob)).unwrap();
    let auth = fixture.0.machine.auth();
    assert_eq!(auth.password_hash("alice").unwrap().hash, "$2a$");
    assert_eq!(auth.password_hash("bob").err(), Some(AuthError::NoPasswordUser));
    assert_eq!(auth.user_roles("alice").unwrap(), ["r"]);
    let read = Permission { perm_type: Type::Read.into(), key: "a".into(), range_end: "b".into() };
    assert_eq!(auth.role_permissions("r").unwrap(), [read]);
}

#[test]
fn lease_use_needs_write_permission_on_all_attached_keys() {
    let mut fixture = Fixture::with_auth(&[(Type::Readwrite, "a", "b")]);
    let (alice, root) = (fixture.caller("alice"), fixture.caller("root"));
    let grant = |id| Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 100 });
    let revoke = |id| Request::LeaseRevoke(pb::LeaseRevokeRequest { id });
    let put = |key: &str, lease| Request::Put(pb::PutRequest { lease, ..put(key) });
    let anonymous = fixture.apply_as(&Caller::Anonymous, grant(7));
    assert_eq!(auth_error(anonymous), AuthError::UserEmpty);
    for id in [7, 8] {
        fixture.apply_as(&alice, grant(id)).unwrap();
    }
    fixture.apply_as(&alice, put("a", 7)).unwrap();
    fixture.apply_as(&root, put("z", 8)).unwrap();
    // Another user's lease is denied, also inside a transaction (GHSA-33343).
    let denied = fixture.apply_as(&alice, put("a", 8));
    assert_eq!(auth_error(denied), AuthError::PermissionDenied);
    let Request::Put(inner) = put("a", 8) else { unreachable!() };
    let denied = fixture.apply_as(&alice, Request::Txn(txn(vec![Op::RequestPut(inner)], vec![])));
    assert_eq!(auth_error(denied), AuthError::PermissionDenied);
    assert_eq!(auth_error(fixture.apply_as(&alice, revoke(8))), AuthError::PermissionDenied);
    let machine = &fixture.0.machine;
    let id = kijabi_machine::LeaseId;
    assert_eq!(auth_error(machine.permit_lease_ids(&alice)), AuthError::PermissionDenied);
    assert!(machine.permit_lease_renew(&alice, id(7)).is_ok());
    assert!(machine.permit_lease_renew(&alice, id(8)).is_err());
    let auth = machine.auth();
    assert!(auth.permit_keys(&alice, [&b"a"[..]]).is_ok());
    assert!(auth.permit_keys(&alice, [&b"a"[..], b"z"]).is_err());
    assert!(auth.permit_keys(&root, [&b"a"[..], b"z"]).is_ok());
    assert!(machine.permit_lease_ids(&alice).is_err());
    assert!(machine.permit_lease_ids(&root).is_ok());
    fixture.apply_as(&alice, revoke(7)).unwrap();
    // A missing lease needs no permission.
    assert!(matches!(fixture.apply_as(&alice, revoke(9)), Err(Error::LeaseNotFound)));
}

#[test]
fn prev_kv_needs_read_permission() {
    let mut fixture = Fixture::with_auth(&[(Type::Write, "w", ""), (Type::Readwrite, "b", "")]);
    let alice = fixture.caller("alice");
    let put = |key: &str, prev_kv| pb::PutRequest { prev_kv, ..put(key) };
    let delete = |key: &str, prev_kv| pb::DeleteRangeRequest { prev_kv, ..delete(key, "") };
    for (key, prev_kv, allowed) in
        [("w", false, true), ("w", true, false), ("b", true, true), ("x", false, false)]
    {
        for request in [
            Request::Put(put(key, prev_kv)),
            Request::DeleteRange(delete(key, prev_kv)),
            Request::Txn(txn(vec![Op::RequestPut(put(key, prev_kv))], vec![])),
            Request::Txn(txn(vec![], vec![Op::RequestDeleteRange(delete(key, prev_kv))])),
        ] {
            let result = fixture.apply_as(&alice, request.clone());
            assert_eq!(result.is_ok(), allowed, "{request:?}");
        }
    }
}

#[test]
fn authenticate_fails_at_a_stale_auth_revision() {
    let mut fixture = Fixture::with_auth(&[]);
    let login = |auth_revision| {
        let name = "alice".to_owned();
        Change::Login(AuthLogin { name, token_digest: vec![7; 32].into(), auth_revision })
    };
    let revision = fixture.revision();
    let Outcome::Login { .. } = fixture.change_as(&Caller::Anonymous, login(revision)).unwrap()
    else {
        panic!("a login answers with its place in the log");
    };
    let password = AuthUserPassword { name: "alice".into(), password_hash: "$2b$".into() };
    fixture.change(Change::UserPassword(password)).unwrap();
    let stale = fixture.change_as(&Caller::Anonymous, login(revision));
    assert_eq!(auth_error(stale), AuthError::OldRevision);
    fixture.change(Change::Disable(pb::AuthDisableRequest {})).unwrap();
    let revision = fixture.revision();
    let off = fixture.change_as(&Caller::Anonymous, login(revision));
    assert_eq!(auth_error(off), AuthError::NotEnabled);
}

mod issues {
    use super::*;

    /// A restarted etcd member applied entries before restoring its auth store, allowed what its
    /// peers denied, and diverged.
    #[test]
    fn etcd_14571_auth_is_restored_before_the_first_apply() {
        let mut fixtures =
            [Fixture::with_auth(&[(Type::Readwrite, "a", "")]), Fixture::with_auth(&[])];
        fixtures[1] = Fixture::with_auth(&[(Type::Readwrite, "a", "")]);
        // The second one restarts; both apply the same entries.
        fixtures[1].0.reopen();
        let alice = fixtures[0].caller("alice");
        let root = fixtures[0].caller("root");
        let outcomes = fixtures.each_mut().map(|fixture| {
            let results = [
                fixture.apply_as(&alice, Request::Put(put("a"))),
                fixture.apply_as(&alice, Request::Put(put("b"))),
                fixture.change_as(&root, user_revoke("alice", "r")),
                fixture.apply_as(&alice, Request::Put(put("a"))),
                fixture.apply_as(&Caller::Anonymous, Request::Put(put("a"))),
            ];
            format!("{results:?}")
        });
        assert_eq!(outcomes[0], outcomes[1]);
        let [first, second] = &fixtures;
        assert_eq!(first.0.machine.revision(), second.0.machine.revision());
        assert_eq!(first.revision(), second.revision());
    }
}

mod properties {
    use std::collections::BTreeSet;

    use kijabi_machine::KeyRange;
    use proptest::prelude::*;

    use super::*;

    /// A key space small enough to check exhaustively.
    fn key() -> impl Strategy<Value = String> {
        prop_oneof![Just("\0".to_owned()), "[ab]{1,2}", "[ab]\0", "[a-c]"]
    }

    fn range_end() -> impl Strategy<Value = String> {
        prop_oneof![Just(String::new()), Just("\0".to_owned()), "[a-c]{1,2}", "[ab]\0"]
    }

    fn kind() -> impl Strategy<Value = Type> {
        prop_oneof![Just(Type::Read), Just(Type::Write), Just(Type::Readwrite)]
    }

    type Grant = (Type, String, String);

    fn grants() -> impl Strategy<Value = Vec<Grant>> {
        // One permission per range, since a later grant would replace an earlier one.
        prop::collection::btree_map((key(), range_end()), kind(), 0..5).prop_map(|grants| {
            grants.into_iter().map(|((key, end), kind)| (kind, key, end)).collect()
        })
    }

    fn fixture(grants: &[Grant]) -> Fixture {
        let valid =
            |(_, key, end): &&Grant| !KeyRange::of(key.as_bytes(), end.as_bytes()).is_empty();
        let grants: Vec<(Type, &str, &str)> = grants
            .iter()
            .filter(valid)
            .map(|(kind, key, end)| (*kind, key.as_str(), end.as_str()))
            .collect();
        Fixture::with_auth(&grants)
    }

    /// All keys of up to three bytes over the alphabet that requests and grants are made of.
    fn universe() -> BTreeSet<Vec<u8>> {
        let bytes = [0, b'a', b'b', b'c', b'd'];
        let mut keys = BTreeSet::new();
        for first in bytes {
            keys.insert(vec![first]);
            for second in bytes {
                keys.insert(vec![first, second]);
                keys.extend(bytes.map(|third| vec![first, second, third]));
            }
        }
        keys
    }

    fn leaf() -> impl Strategy<Value = Op> {
        let range = (key(), range_end()).prop_map(|(key, end)| {
            let (key, range_end) = (key.into(), end.into());
            Op::RequestRange(pb::RangeRequest { key, range_end, ..Default::default() })
        });
        let put = (key(), any::<bool>())
            .prop_map(|(key, prev_kv)| Op::RequestPut(pb::PutRequest { prev_kv, ..put(&key) }));
        let delete = (key(), range_end(), any::<bool>()).prop_map(|(key, end, prev_kv)| {
            Op::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv, ..delete(&key, &end) })
        });
        prop_oneof![range, put, delete]
    }

    fn compare() -> impl Strategy<Value = pb::Compare> {
        (key(), range_end()).prop_map(|(key, end)| pb::Compare {
            key: key.into(),
            range_end: end.into(),
            ..Default::default()
        })
    }

    fn any_op() -> impl Strategy<Value = Op> {
        leaf().prop_recursive(3, 12, 3, |inner| {
            let branch = || prop::collection::vec(inner.clone(), 0..3);
            let compares = prop::collection::vec(compare(), 0..2);
            (compares, branch(), branch()).prop_map(|(compare, success, failure)| {
                Op::RequestTxn(pb::TxnRequest { compare, ..txn(success, failure) })
            })
        })
    }

    /// The same comparisons and operations, all in one transaction without nesting.
    fn flatten(nested: &pb::TxnRequest, flat: &mut pb::TxnRequest) {
        flat.compare.extend(nested.compare.iter().cloned());
        for one in nested.success.iter().chain(&nested.failure) {
            match &one.request {
                Some(Op::RequestTxn(inner)) => flatten(inner, flat),
                _ => flat.success.push(one.clone()),
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

        /// A permitted range contains only readable keys.
        #[test]
        fn range_permission_implies_permission_on_each_key(
            grants in grants(), key in key(), end in range_end(),
        ) {
            let fixture = fixture(&grants);
            let (auth, alice) = (fixture.0.machine.auth(), fixture.caller("alice"));
            let permitted = auth.permit_range(&alice, key.as_bytes(), end.as_bytes()).is_ok();
            let requested = KeyRange::of(key.as_bytes(), end.as_bytes());
            let granted = |probe: &[u8]| grants.iter().any(|(kind, key, end)| {
                *kind != Type::Write
                    && KeyRange::of(key.as_bytes(), end.as_bytes()).contains(probe)
            });
            let all = universe();
            let mut delivered = all.iter().filter(|probe| requested.contains(probe));
            if permitted {
                prop_assert!(delivered.all(|probe| granted(probe)), "too much for {requested:?}");
            } else {
                // A denial must have a cause. The first ungranted key is the range's start or the
                // end of a grant.
                let ends = grants.iter().map(|(_, key, end)| match end.as_str() {
                    "" => format!("{key}\0").into_bytes(),
                    end => end.as_bytes().to_vec(),
                });
                let mut probes = ends.chain([key.as_bytes().to_vec()]);
                let missing = probes.any(|probe| requested.contains(&probe) && !granted(&probe));
                prop_assert!(end == "\0" || missing || requested.is_empty(), "too little: {requested:?}");
            }
        }

        /// Nesting cannot bypass a permission check.
        #[test]
        fn flattening_a_transaction_does_not_change_authorization(
            grants in grants(), ops in prop::collection::vec(any_op(), 0..4),
        ) {
            let fixture = fixture(&grants);
            let nested = txn(ops, vec![]);
            let mut flat = pb::TxnRequest::default();
            flatten(&nested, &mut flat);
            for caller in [
                fixture.caller("alice"),
                fixture.caller("root"),
                fixture.caller("ghost"),
                Caller::Anonymous,
                Caller::User { name: "alice".into(), auth_revision: 1 },
            ] {
                let authorize = |txn| fixture.0.machine.permit_txn(&caller, txn).map_err(|e| e.to_string());
                prop_assert_eq!(authorize(&nested), authorize(&flat), "{:?}", caller);
            }
        }

        /// A transaction is permitted if and only if all its operations are.
        #[test]
        fn a_transaction_is_permitted_exactly_if_each_part_is(
            grants in grants(), ops in prop::collection::vec(leaf(), 1..4),
        ) {
            let fixture = fixture(&grants);
            let alice = fixture.caller("alice");
            let permitted = |ops: Vec<Op>| fixture.0.machine.permit_txn(&alice, &txn(vec![], ops)).is_ok();
            let each = ops.iter().all(|one| permitted(vec![one.clone()]));
            prop_assert_eq!(permitted(ops), each);
        }
    }
}
