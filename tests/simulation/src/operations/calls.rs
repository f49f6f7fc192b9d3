//! The rule CALL-1: what one member has acknowledged, the next call sees on any member.
//!
//! These are the calls that the other clients do not make. Each goes to the next member in turn.

use std::cell::Cell;
use std::fmt::Debug;
use std::time::Duration;

use kijabi_proto::authpb::Permission;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::auth_client::AuthClient as Auth;
use kijabi_proto::etcdserverpb::cluster_client::ClusterClient as Cluster;
use kijabi_proto::etcdserverpb::kv_client::KvClient as Kv;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient as Lease;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient as Maintenance;
use kijabi_proto::v3electionpb::election_client::ElectionClient as Election;
use kijabi_proto::v3lockpb::lock_client::LockClient as Lock;
use kijabi_proto::{v3electionpb as election, v3lockpb as lock};
use rand::RngExt as _;

use super::session::{Attempt, ROOT, Session};
use super::{Machine, Run};
use crate::verdict::fail;

/// The shortest time to live, in seconds.
const SHORT: i64 = 2;
const LONG: i64 = 600;

/// One attempt, with names of its own.
struct Round {
    sessions: Vec<Session>,
    turn: Cell<usize>,
    id: i64,
}

macro_rules! call {
    ($round:expr, $client:ident.$method:ident($message:expr)) => {{
        let turn = $round.turn.replace($round.turn.get() + 1);
        let session = &$round.sessions[turn % $round.sessions.len()];
        let request = session.request($message);
        Box::pin($client::new(session.client.channel()).$method(request)).await?.into_inner()
    }};
}

fn expect<T: Debug + PartialEq>(what: &str, found: T, right: T) {
    if found != right {
        fail("CALL-1", &format!("{what}: {found:?}, not {right:?}"));
    }
}

impl Run<'_> {
    pub(super) async fn calls(&mut self) {
        let last = Cell::new(self.random.random_range(1..1_i64 << 60));
        let idle = Duration::from_millis(self.random.random_range(1700..2600));
        let round = async |run: &Self| -> Attempt<Round> {
            let mut sessions = Vec::new();
            for member in run.those(Machine::works) {
                sessions.push(run.session(member, ROOT).await?);
            }
            let id = last.replace(last.get() + 1);
            Ok(Round { sessions, turn: Cell::new(id as usize), id })
        };
        for _ in 0..self.machines.len() {
            self.demand("leases", async |run| round(run).await?.revocation().await).await;
        }
        self.demand("an expiry", async |run| round(run).await?.expiry(idle).await).await;
        self.demand("an election", async |run| round(run).await?.election().await).await;
        self.demand("users", async |run| round(run).await?.users(run.has_users).await).await;
        self.demand("maintenance", async |run| round(run).await?.maintenance().await).await;
    }
}

impl Round {
    fn name(&self) -> String {
        format!("calls-{}", self.id)
    }

    async fn lease_a_key(&self, ttl: i64) -> Attempt<()> {
        call!(self, Lease.lease_grant(pb::LeaseGrantRequest { id: self.id, ttl }));
        let put = pb::PutRequest { key: self.name().into(), lease: self.id, ..Default::default() };
        call!(self, Kv.put(put));
        Ok(())
    }

    async fn has_key(&self) -> Attempt<bool> {
        let one = pb::RangeRequest { key: self.name().into(), ..Default::default() };
        let first = call!(self, Kv.range_stream(one)).message().await?;
        Ok(first.and_then(|it| it.range_response).is_some_and(|it| !it.kvs.is_empty()))
    }

    async fn time_to_live(&self) -> Attempt<pb::LeaseTimeToLiveResponse> {
        let request = pb::LeaseTimeToLiveRequest { id: self.id, keys: true };
        Ok(call!(self, Lease.lease_time_to_live(request)))
    }

    async fn renew(&self) -> Attempt<i64> {
        let once = futures::stream::iter([pb::LeaseKeepAliveRequest { id: self.id }]);
        Ok(call!(self, Lease.lease_keep_alive(once)).message().await?.ok_or("no answer")?.ttl)
    }

    async fn revoke(&self) -> Attempt<()> {
        call!(self, Lease.lease_revoke(pb::LeaseRevokeRequest { id: self.id }));
        expect("the time to live of a revoked lease", self.time_to_live().await?.ttl, -1);
        expect("a revoked lease's key", self.has_key().await?, false);
        expect("the renewal of a revoked lease", self.renew().await?, 0);
        Ok(())
    }

    async fn revocation(&self) -> Attempt<()> {
        self.lease_a_key(LONG).await?;
        expect("a lease's keys", self.time_to_live().await?.keys, vec![self.name().into()]);
        let all = call!(self, Lease.lease_leases(pb::LeaseLeasesRequest {})).leases;
        expect("a listed lease", all.iter().any(|it| it.id == self.id), true);
        self.revoke().await
    }

    /// A renewal at about the deadline may fail or succeed, but its answer holds.
    async fn expiry(&self, idle: Duration) -> Attempt<()> {
        self.lease_a_key(SHORT).await?;
        tokio::time::sleep(idle).await;
        let sent = kijabi_common::clock::now();
        let is_renewed = self.renew().await? > 0;
        while self.has_key().await? {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        let is_early = is_renewed && sent.elapsed().as_secs() < SHORT as u64;
        expect("the end of a lease that was just renewed", is_early, false);
        expect("the time to live of an expired lease", self.time_to_live().await?.ttl, -1);
        Ok(())
    }

    /// A lock and an election of one name share their queue.
    async fn election(&self) -> Attempt<()> {
        self.lease_a_key(LONG).await?;
        let (name, lease) = (|| self.name().into(), self.id);
        let ask = || election::LeaderRequest { name: name() };
        let key = call!(self, Lock.lock(lock::LockRequest { name: name(), lease })).key;
        let holder = call!(self, Election.leader(ask())).kv.unwrap_or_default().key;
        expect("the holder of a lock", &holder, &key);
        call!(self, Lock.unlock(lock::UnlockRequest { key }));
        expect("keys after an unlock", self.time_to_live().await?.keys.len(), 1);
        let campaign = election::CampaignRequest { name: name(), lease, value: "old".into() };
        let leader = call!(self, Election.campaign(campaign)).leader;
        let news = election::ProclaimRequest { leader: leader.clone(), value: "new".into() };
        call!(self, Election.proclaim(news));
        let seen = call!(self, Election.observe(ask())).message().await?.and_then(|it| it.kv);
        expect("an observed leader", seen.map(|it| it.value), Some("new".into()));
        call!(self, Election.resign(election::ResignRequest { leader }));
        expect("keys after a resignation", self.time_to_live().await?.keys.len(), 1);
        self.revoke().await
    }

    async fn users(&self, is_enabled: bool) -> Attempt<()> {
        let name = || self.name();
        if !is_enabled {
            call!(self, Auth.auth_disable(pb::AuthDisableRequest {}));
        }
        let status = call!(self, Auth.auth_status(pb::AuthStatusRequest {}));
        expect("authentication", status.enabled, is_enabled);
        let user = pb::AuthUserAddRequest { name: name(), password: name(), ..Default::default() };
        call!(self, Auth.user_add(user));
        let mut change = pb::AuthUserChangePasswordRequest::default();
        (change.name, change.password) = (name(), "other".into());
        call!(self, Auth.user_change_password(change));
        call!(self, Auth.role_add(pb::AuthRoleAddRequest { name: name() }));
        let perm = Some(Permission { key: "k".into(), ..Default::default() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: name(), perm };
        call!(self, Auth.role_grant_permission(grant));
        let (role, key, range_end) = (name(), "k".into(), "".into());
        let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
        call!(self, Auth.role_revoke_permission(revoke));
        let role = call!(self, Auth.role_get(pb::AuthRoleGetRequest { role: name() }));
        expect("revoked permissions", role.perm.len(), 0);
        let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
        call!(self, Auth.user_grant_role(grant));
        let revoke = pb::AuthUserRevokeRoleRequest { name: name(), role: name() };
        call!(self, Auth.user_revoke_role(revoke));
        let user = call!(self, Auth.user_get(pb::AuthUserGetRequest { name: name() }));
        expect("revoked roles", user.roles.len(), 0);
        call!(self, Auth.role_delete(pb::AuthRoleDeleteRequest { role: name() }));
        let roles = call!(self, Auth.role_list(pb::AuthRoleListRequest {})).roles;
        expect("a deleted role", roles.contains(&name()), false);
        call!(self, Auth.user_delete(pb::AuthUserDeleteRequest { name: name() }));
        let users = call!(self, Auth.user_list(pb::AuthUserListRequest {})).users;
        expect("a deleted user", users.contains(&name()), false);
        Ok(())
    }

    /// These must succeed, and change no key.
    async fn maintenance(&self) -> Attempt<()> {
        let keys = self.sessions[0].keys().await?;
        let pb::Member { id, peer_ur_ls, .. } = self.sessions[0].members().await?.remove(0);
        call!(self, Cluster.member_update(pb::MemberUpdateRequest { id, peer_ur_ls }));
        call!(self, Maintenance.defragment(pb::DefragmentRequest {}));
        call!(self, Maintenance.hash(pb::HashRequest {}));
        let validate = pb::DowngradeRequest { action: 0, version: "3.6".into() };
        call!(self, Maintenance.downgrade(validate));
        // A NOSPACE that a member has disarmed stays listed for a while.
        let mut alarms = call!(self, Maintenance.alarm(pb::AlarmRequest::default())).alarms;
        alarms.retain(|it| it.alarm() != pb::AlarmType::Nospace);
        expect("alarms", alarms, Vec::new());
        for session in &self.sessions {
            expect("the same keys", session.keys().await? == keys, true);
        }
        Ok(())
    }
}
