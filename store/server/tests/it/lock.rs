//! Locks and elections of a member, over gRPC.

use kijabi_common::tasks;
use kijabi_harness::clients::{etcdctl, grpc};
use kijabi_harness::embedded::{Cluster, config};
use kijabi_harness::poll::{TIMEOUT, eventually};
use kijabi_harness::request::span;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use kijabi_proto::v3electionpb::election_client::ElectionClient;
use kijabi_proto::v3lockpb::lock_client::LockClient;
use kijabi_proto::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use kijabi_server::Member;
use tonic::transport::Channel;
use tonic::{Code, Status};

struct Clients {
    member: Member,
    _dir: tempfile::TempDir,
    channel: Channel,
}

impl Clients {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let member = Member::start(config(dir.path())).await.unwrap();
        let channel = grpc(&member.client_urls()[0]).await.channel();
        Self { member, _dir: dir, channel }
    }

    async fn grant(&self, id: i64, ttl: i64) {
        let request = pb::LeaseGrantRequest { ttl, id };
        LeaseClient::new(self.channel.clone()).lease_grant(request).await.unwrap();
    }

    async fn revoke(&self, id: i64) {
        let request = pb::LeaseRevokeRequest { id };
        LeaseClient::new(self.channel.clone()).lease_revoke(request).await.unwrap();
    }

    async fn lock(&self, lease: i64) -> Result<lock::LockResponse, Status> {
        let request = lock::LockRequest { name: b"l".as_slice().into(), lease };
        let mut client = LockClient::new(self.channel.clone());
        Ok(client.lock(request).await?.into_inner())
    }

    /// Requests the lock in the background, and returns once its key is queued.
    async fn queue(
        &self,
        lease: i64,
    ) -> tokio::task::JoinHandle<Result<lock::LockResponse, Status>> {
        let mut client = LockClient::new(self.channel.clone());
        let request = lock::LockRequest { name: b"l".as_slice().into(), lease };
        let before = self.keys().await.len();
        let waiting = tasks::spawn("waiting for a lock", async move {
            client.lock(request).await.map(tonic::Response::into_inner)
        });
        self.until(|keys| keys.len() > before).await;
        waiting
    }

    async fn unlock(&self, key: &[u8]) {
        let request = lock::UnlockRequest { key: key.to_vec().into() };
        LockClient::new(self.channel.clone()).unlock(request).await.unwrap();
    }

    async fn keys(&self) -> Vec<String> {
        let request = span("l/", "l0");
        let range = KvClient::new(self.channel.clone()).range(request).await.unwrap().into_inner();
        range.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
    }

    async fn until(&self, reached: impl Fn(&[String]) -> bool) {
        eventually("the keys of the lock", async || reached(&self.keys().await)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_acquired_in_fifo_order() {
    let clients = Clients::start().await;
    for lease in [1, 2, 3] {
        clients.grant(lease, 600).await;
    }
    let first = clients.lock(1).await.unwrap();
    assert_eq!(first.key, "l/1");
    assert_eq!(clients.lock(1).await.unwrap().key, "l/1", "the same lease holds it already");
    let second = clients.queue(2).await;
    let third = clients.queue(3).await;
    assert!(!second.is_finished() && !third.is_finished());
    clients.unlock(b"l/1").await;
    assert_eq!(second.await.unwrap().unwrap().key, "l/2");
    assert!(!third.is_finished());
    clients.unlock(b"l/2").await;
    let third = third.await.unwrap().unwrap();
    assert!(third.header.unwrap().revision > first.header.unwrap().revision);
    clients.unlock(b"l/gone").await;
    clients.member.shutdown().await;
}

/// etcd#11456: a waiter whose lease has expired must not acquire the lock.
#[tokio::test(flavor = "multi_thread")]
async fn waiter_with_a_revoked_lease_does_not_acquire() {
    let clients = Clients::start().await;
    clients.grant(1, 600).await;
    clients.grant(2, 600).await;
    clients.lock(1).await.unwrap();
    let waiting = clients.queue(2).await;
    clients.revoke(2).await;
    let rejected = waiting.await.unwrap().unwrap_err();
    assert_eq!((rejected.code(), rejected.message()), (Code::Unknown, "mutex: session is expired"));
    assert_eq!(clients.keys().await, ["l/1"]);
    let unknown = clients.lock(4242).await.unwrap_err();
    let expected = (Code::Unknown, "etcdserver: requested lease not found");
    assert_eq!((unknown.code(), unknown.message()), expected);
    clients.member.shutdown().await;
}

/// Unlocks when the waiter's TTL has fallen to 0. Returns whether the waiter got the lock, unless
/// its lease has expired by the end.
async fn unlock_in_last_second(client: &etcd_client::Client, name: String) -> Option<bool> {
    let (mut holder, mut waiter) = (client.clone(), client.clone());
    let held = holder.lock(name.clone(), None).await.unwrap();
    let lease = waiter.lease_grant(3, None).await.unwrap().id();
    let waiting = waiter.lock(name, Some(etcd_client::LockOptions::new().with_lease(lease)));
    let unlocking = async {
        eventually("the last second", || async {
            client.clone().lease_time_to_live(lease, None).await.unwrap().ttl() <= 0
        })
        .await;
        holder.unlock(held.key()).await.unwrap();
    };
    let (acquired, ()) = tokio::join!(waiting, unlocking);
    // This client renews once when it opens the stream, and fails if the lease has expired.
    holder.lease_keep_alive(lease).await.ok().map(|_| acquired.is_ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_acquires_in_the_last_second_of_its_lease() {
    let cluster = Cluster::start(2).await;
    let through = async |member: usize| {
        let client = cluster.client(member).await;
        for attempt in 0..10 {
            let outcome = unlock_in_last_second(&client, format!("{member}-{attempt}")).await;
            if outcome.is_some() {
                return outcome;
            }
        }
        None
    };
    assert_eq!(tokio::join!(through(0), through(1)), (Some(true), Some(true)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_waiter_leaves_the_queue() {
    let clients = Clients::start().await;
    for lease in [1, 2, 3] {
        clients.grant(lease, 600).await;
    }
    clients.lock(1).await.unwrap();
    let second = clients.queue(2).await;
    let third = clients.queue(3).await;
    second.abort();
    clients.until(|keys| keys == ["l/1", "l/3"]).await;
    clients.unlock(b"l/1").await;
    assert_eq!(third.await.unwrap().unwrap().key, "l/3");
    clients.member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_fails_waiters_with_unavailable() {
    let clients = Clients::start().await;
    clients.grant(1, 600).await;
    clients.grant(2, 600).await;
    clients.lock(1).await.unwrap();
    let waiting = clients.queue(2).await;
    clients.member.shutdown().await;
    assert_eq!(waiting.await.unwrap().unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_current_leader_can_proclaim_or_resign() {
    let clients = Clients::start().await;
    clients.grant(1, 600).await;
    clients.grant(2, 600).await;
    let elections = ElectionClient::new(clients.channel.clone());
    let name = bytes::Bytes::from_static(b"e");
    let campaign = |lease: i64, value: &'static [u8]| {
        let (mut elections, name) = (elections.clone(), name.clone());
        async move {
            let request = election::CampaignRequest { name, lease, value: value.into() };
            let response = elections.campaign(request).await?;
            Ok::<_, Status>(response.into_inner().leader.unwrap())
        }
    };
    let leader = async || {
        let request = election::LeaderRequest { name: name.clone() };
        let response = elections.clone().leader(request).await?.into_inner();
        Ok::<_, Status>(response.kv.unwrap().value)
    };
    assert_eq!(leader().await.unwrap_err().message(), "election: no leader");

    let request = election::LeaderRequest { name: name.clone() };
    let mut observed = elections.clone().observe(request).await.unwrap().into_inner();
    let mut observation = async || {
        let next = tokio::time::timeout(TIMEOUT, observed.message()).await.unwrap();
        next.unwrap().unwrap().kv.unwrap().value
    };
    let first = campaign(1, b"one").await.unwrap();
    assert_eq!((leader().await.unwrap(), observation().await), ("one".into(), "one".into()));
    let again = campaign(1, b"uno").await.unwrap();
    assert_eq!((again.rev, observation().await), (first.rev, "uno".into()));

    let second = tasks::spawn("campaign", campaign(2, b"two"));
    let proclaim = async |leader: &election::LeaderKey, value: &'static [u8]| {
        let leader = Some(leader.clone());
        let request = election::ProclaimRequest { leader, value: value.into() };
        elections.clone().proclaim(request).await
    };
    proclaim(&first, b"ein").await.unwrap();
    assert_eq!(observation().await, "ein");
    let resign = election::ResignRequest { leader: Some(first.clone()) };
    elections.clone().resign(resign.clone()).await.unwrap();
    let second = second.await.unwrap().unwrap();
    assert_eq!(observation().await, "two");
    // A former leader can neither proclaim nor resign for the current one.
    let rejected = proclaim(&first, b"eins").await.unwrap_err();
    assert_eq!((rejected.code(), rejected.message()), (Code::Unknown, "election: not leader"));
    elections.clone().resign(resign).await.unwrap();
    assert_eq!(leader().await.unwrap(), "two");
    clients.revoke(2).await;
    assert_eq!(leader().await.unwrap_err().message(), "election: no leader");
    assert_eq!(proclaim(&second, b"zwei").await.unwrap_err().message(), "election: not leader");
    let without_leader = election::ResignRequest { leader: None };
    let rejected = elections.clone().resign(without_leader).await.unwrap_err();
    assert_eq!(rejected.message(), "\"leader\" field must be provided");
    clients.member.shutdown().await;
}

/// etcdctl implements locks and elections on the client side, with the same keys as the services.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcdctl_locks_and_elections_interoperate_with_the_services() {
    let clients = Clients::start().await;
    clients.grant(1, 600).await;
    clients.lock(1).await.unwrap();
    let etcdctl = |arguments: &[&str]| {
        let command = etcdctl(&clients.member.client_urls()[0]);
        tokio::process::Command::from(command)
            .args(arguments)
            .stdout(std::process::Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    };
    let waiting = etcdctl(&["lock", "l", "echo", "held"]);
    clients.until(|keys| keys.len() == 2).await;
    clients.unlock(b"l/1").await;
    let output = tokio::time::timeout(TIMEOUT, waiting.wait_with_output()).await.unwrap().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "held\n");
    assert!(clients.keys().await.is_empty());

    let mut observed = ElectionClient::new(clients.channel.clone())
        .observe(election::LeaderRequest { name: b"e".as_slice().into() })
        .await
        .unwrap()
        .into_inner();
    let mut leading = etcdctl(&["elect", "e", "p1"]);
    let observation =
        tokio::time::timeout(TIMEOUT, observed.message()).await.unwrap().unwrap().unwrap();
    assert_eq!(observation.kv.unwrap().value, "p1");
    leading.kill().await.unwrap();
    clients.member.shutdown().await;
}
