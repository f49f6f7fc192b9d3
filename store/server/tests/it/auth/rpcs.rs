//! A sample request for each RPC, and what it requires of its caller.

use kijabi_harness::request::{self, text};
use kijabi_proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use prost::Message as _;

/// What a request requires of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    Open,
    Any,
    Login,
    Keys,
    Own,
    Admin,
}

/// A row of the permission matrix.
pub(crate) struct Row {
    pub(crate) path: String,
    pub(crate) requirement: Requirement,
    pub(crate) message: Vec<u8>,
}

/// One row for each RPC. `lease` must exist and have a key under `k/`.
pub(crate) fn rows(lease: i64) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut row = |path: &str, requirement, message: Vec<u8>| {
        rows.push(Row { path: format!("/{path}"), requirement, message });
    };
    let name = |name: &str| name.to_owned();
    let range = request::get("k/a");
    let put = pb::PutRequest { key: text("k/a"), prev_kv: true, ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: text("k/x"), ..Default::default() };
    let success = vec![request::op(pb::request_op::Request::RequestPut(put.clone()))];
    let txn = pb::TxnRequest { success, ..Default::default() };
    row("etcdserverpb.KV/Range", Requirement::Keys, range.encode_to_vec());
    row("etcdserverpb.KV/RangeStream", Requirement::Keys, range.encode_to_vec());
    row("etcdserverpb.KV/Put", Requirement::Keys, put.encode_to_vec());
    row("etcdserverpb.KV/DeleteRange", Requirement::Keys, delete.encode_to_vec());
    row("etcdserverpb.KV/Txn", Requirement::Keys, txn.encode_to_vec());
    let compaction = pb::CompactionRequest { revision: 1, physical: false };
    row("etcdserverpb.KV/Compact", Requirement::Admin, compaction.encode_to_vec());

    let watch = request::create(request::watch("k/a", "", 0));
    row("etcdserverpb.Watch/Watch", Requirement::Keys, watch.encode_to_vec());

    let grant = pb::LeaseGrantRequest { id: 0, ttl: 600 };
    row("etcdserverpb.Lease/LeaseGrant", Requirement::Login, grant.encode_to_vec());
    let alive = pb::LeaseKeepAliveRequest { id: lease };
    row("etcdserverpb.Lease/LeaseKeepAlive", Requirement::Keys, alive.encode_to_vec());
    let ttl = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
    row("etcdserverpb.Lease/LeaseTimeToLive", Requirement::Keys, ttl.encode_to_vec());
    row("etcdserverpb.Lease/LeaseLeases", Requirement::Keys, Vec::new());
    let revoke = pb::LeaseRevokeRequest { id: lease };
    row("etcdserverpb.Lease/LeaseRevoke", Requirement::Keys, revoke.encode_to_vec());

    let add = pb::MemberAddRequest { peer_ur_ls: vec![name("junk")], is_learner: false };
    row("etcdserverpb.Cluster/MemberAdd", Requirement::Admin, add.encode_to_vec());
    let remove = pb::MemberRemoveRequest { id: 1 };
    row("etcdserverpb.Cluster/MemberRemove", Requirement::Admin, remove.encode_to_vec());
    let update = pb::MemberUpdateRequest { id: 1, peer_ur_ls: vec![name("junk")] };
    row("etcdserverpb.Cluster/MemberUpdate", Requirement::Admin, update.encode_to_vec());
    row("etcdserverpb.Cluster/MemberList", Requirement::Login, Vec::new());
    let promote = pb::MemberPromoteRequest { id: 1 };
    row("etcdserverpb.Cluster/MemberPromote", Requirement::Admin, promote.encode_to_vec());

    row("etcdserverpb.Maintenance/Alarm", Requirement::Login, Vec::new());
    let alarm = pb::AlarmRequest { action: 2, member_id: 1, alarm: 1 };
    row("etcdserverpb.Maintenance/Alarm", Requirement::Admin, alarm.encode_to_vec());
    row("etcdserverpb.Maintenance/Status", Requirement::Login, Vec::new());
    for method in ["Defragment", "Hash", "HashKV", "Snapshot"] {
        row(&format!("etcdserverpb.Maintenance/{method}"), Requirement::Admin, Vec::new());
    }
    let target = pb::MoveLeaderRequest { target_id: 1 };
    row("etcdserverpb.Maintenance/MoveLeader", Requirement::Admin, target.encode_to_vec());
    let downgrade = pb::DowngradeRequest { action: 2, version: String::new() };
    row("etcdserverpb.Maintenance/Downgrade", Requirement::Admin, downgrade.encode_to_vec());
    auth(&mut row);
    locks_and_elections(&mut row);
    rows
}

fn auth(row: &mut impl FnMut(&str, Requirement, Vec<u8>)) {
    let name = |name: &str| name.to_owned();
    row("etcdserverpb.Auth/AuthStatus", Requirement::Any, Vec::new());
    let login = pb::AuthenticateRequest { name: name("root"), password: name("pw") };
    row("etcdserverpb.Auth/Authenticate", Requirement::Open, login.encode_to_vec());
    row("etcdserverpb.Auth/AuthEnable", Requirement::Admin, Vec::new());
    let user = pb::AuthUserAddRequest { name: name("root"), ..Default::default() };
    row("etcdserverpb.Auth/UserAdd", Requirement::Admin, user.encode_to_vec());
    let user = pb::AuthUserGetRequest { name: name("root") };
    row("etcdserverpb.Auth/UserGet", Requirement::Own, user.encode_to_vec());
    row("etcdserverpb.Auth/UserList", Requirement::Admin, Vec::new());
    let user = pb::AuthUserDeleteRequest { name: name("ghost") };
    row("etcdserverpb.Auth/UserDelete", Requirement::Admin, user.encode_to_vec());
    let user = pb::AuthUserChangePasswordRequest { name: name("ghost"), ..Default::default() };
    row("etcdserverpb.Auth/UserChangePassword", Requirement::Admin, user.encode_to_vec());
    let user = pb::AuthUserGrantRoleRequest { user: name("ghost"), role: name("root") };
    row("etcdserverpb.Auth/UserGrantRole", Requirement::Admin, user.encode_to_vec());
    let user = pb::AuthUserRevokeRoleRequest { name: name("ghost"), role: name("root") };
    row("etcdserverpb.Auth/UserRevokeRole", Requirement::Admin, user.encode_to_vec());
    let role = pb::AuthRoleAddRequest { name: name("keys") };
    row("etcdserverpb.Auth/RoleAdd", Requirement::Admin, role.encode_to_vec());
    let role = pb::AuthRoleGetRequest { role: name("root") };
    row("etcdserverpb.Auth/RoleGet", Requirement::Own, role.encode_to_vec());
    row("etcdserverpb.Auth/RoleList", Requirement::Admin, Vec::new());
    let role = pb::AuthRoleDeleteRequest { role: name("ghost") };
    row("etcdserverpb.Auth/RoleDelete", Requirement::Admin, role.encode_to_vec());
    let role = pb::AuthRoleGrantPermissionRequest { name: name("ghost"), perm: None };
    row("etcdserverpb.Auth/RoleGrantPermission", Requirement::Admin, role.encode_to_vec());
    let role = pb::AuthRoleRevokePermissionRequest { role: name("ghost"), ..Default::default() };
    row("etcdserverpb.Auth/RoleRevokePermission", Requirement::Admin, role.encode_to_vec());
    // Invalidates all tokens, so it comes last.
    row("etcdserverpb.Auth/AuthDisable", Requirement::Admin, Vec::new());
}

fn locks_and_elections(row: &mut impl FnMut(&str, Requirement, Vec<u8>)) {
    let lock = v3lockpb::LockRequest { name: text("k/lock"), lease: 0 };
    row("v3lockpb.Lock/Lock", Requirement::Keys, lock.encode_to_vec());
    let unlock = v3lockpb::UnlockRequest { key: text("k/lock/1") };
    row("v3lockpb.Lock/Unlock", Requirement::Keys, unlock.encode_to_vec());
    let election = || text("k/election");
    let campaign = v3electionpb::CampaignRequest { name: election(), lease: 0, value: text("v") };
    row("v3electionpb.Election/Campaign", Requirement::Keys, campaign.encode_to_vec());
    let leader =
        v3electionpb::LeaderKey { name: election(), key: text("k/election/1"), rev: 1, lease: 1 };
    let leader = Some(leader);
    let proclaim = v3electionpb::ProclaimRequest { leader: leader.clone(), value: text("v") };
    row("v3electionpb.Election/Proclaim", Requirement::Keys, proclaim.encode_to_vec());
    let leader_request = v3electionpb::LeaderRequest { name: election() };
    row("v3electionpb.Election/Leader", Requirement::Keys, leader_request.encode_to_vec());
    row("v3electionpb.Election/Observe", Requirement::Keys, leader_request.encode_to_vec());
    let resign = v3electionpb::ResignRequest { leader };
    row("v3electionpb.Election/Resign", Requirement::Keys, resign.encode_to_vec());
}
