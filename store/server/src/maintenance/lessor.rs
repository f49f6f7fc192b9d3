//! The leader's lease duties: proposing renewals, revoking expired leases, and checkpointing the
//! lease clock.
//!
//! Leases expire only through the log. Every member thus deletes their keys at the same revision,
//! and a lease survives if its renewal is ordered before the revocation.
// Differs from etcd: a renewal goes through the log, many of them in one entry.

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks;
use kijabi_machine::{Error as MachineError, LeaseId, Outcome};
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{LeaseRenewMany, LeaseRevokeMany};
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_base::limits::{LEASE_RENEW_BATCHES_IN_FLIGHT_MAX, LEASE_REVOKE_BATCH_MAX};
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use crate::base::error::Error;
use crate::replication::peer::Link;
use crate::replication::peer_service::Lessor;
use crate::store::{Renewal, Store, View};

/// How often the leader looks for expired leases, as etcd does.
const INTERVAL: Duration = Duration::from_millis(500);
/// How often a keep-alive checks whether the new leader has become the primary lessor.
const PROMOTION_POLL: Duration = Duration::from_millis(20);
/// Retry interval for requests to the leader, as in etcd.
const LEADER_POLL: Duration = Duration::from_millis(50);
/// Renewals at which an entry of the log takes no further caller.
const ENTRY_RENEWALS_MAX: usize = 4_096;
/// Leases that are moved in the index of deadlines in one hold of the machine's lock.
const REINDEXED_MAX: usize = 256;
/// Queued callers. Each stream has a few batches in progress, and reads no further while they wait.
const CALLERS_MAX: usize = 4_096;

/// Creates the renewal queue.
pub(crate) fn queue() -> (mpsc::Sender<Renewal>, mpsc::Receiver<Renewal>) {
    mpsc::channel(CALLERS_MAX)
}

/// Proposes renewals until the queue closes. Those that arrive while others are in flight form one
/// batch.
pub(crate) async fn renew(mut queue: mpsc::Receiver<Renewal>, store: Store) {
    let in_flight = Arc::new(Semaphore::new(LEASE_RENEW_BATCHES_IN_FLIGHT_MAX));
    loop {
        let Ok(permit) = Arc::clone(&in_flight).acquire_owned().await else { return };
        let Some(first) = queue.recv().await else { return };
        let (mut all, mut callers) = (first.ids.clone(), vec![first]);
        while all.len() < ENTRY_RENEWALS_MAX
            && let Ok(next) = queue.try_recv()
        {
            all.extend(&next.ids);
            callers.push(next);
        }
        all.sort_unstable();
        all.dedup();
        let store = store.clone();
        tasks::spawn("lease renewals", async move {
            let ttls = renew_all(&store, all.clone()).await;
            drop(permit);
            for Renewal { ids, reply } in callers {
                let own = ttls.as_ref().map_err(Error::clone).map(|ttls| {
                    ids.iter().map(|id| *ttls.get(all.binary_search(id).ok()?)?).collect()
                });
                // The client may have gone.
                let _ = reply.send(own);
            }
        });
    }
}

/// The TTL of each lease, in the same order.
async fn renew_all(store: &Store, ids: Vec<i64>) -> Result<Vec<Option<i64>>, Error> {
    let term = store.raft_status().term;
    let lease_ms = store.serializable().read().lease_time_ms(store.now_ms());
    let request = Request::LeaseRenewMany(LeaseRenewMany { ids, lease_ms });
    match store.propose_in_term(term, request).await? {
        Outcome::LeaseRenewMany(ttls) => Ok(ttls),
        _ => Err(Error::Stopped),
    }
}

/// What the leader must do next.
enum LeaseAction {
    Nothing,
    Reindex,
    Checkpoint(i64),
    Revoke(Vec<i64>, i64),
}

fn next_action(store: &Store) -> LeaseAction {
    let machine = store.serializable().read();
    let now_ms = store.now_ms();
    // A suspended member, a standby and a fenced store take no renewals, so leases must not age.
    if !machine.leases_primary() || store.is_suspended() || !store.role().is_primary() {
        return LeaseAction::Nothing;
    }
    if machine.is_lease_reindex_due(now_ms) {
        return LeaseAction::Reindex;
    }
    let ids = machine.leases_expired(now_ms, LEASE_REVOKE_BATCH_MAX);
    let lease_ms = machine.lease_time_ms(now_ms);
    if !ids.is_empty() {
        return LeaseAction::Revoke(ids.into_iter().map(|id| id.0).collect(), lease_ms);
    }
    if machine.is_lease_stamp_due(now_ms) {
        LeaseAction::Checkpoint(lease_ms)
    } else {
        LeaseAction::Nothing
    }
}

/// While this member is the leader, revokes expired leases and checkpoints the lease clock.
pub(crate) async fn expire(store: Store) {
    let mut interval = kijabi_common::clock::every(INTERVAL);
    loop {
        interval.tick().await;
        // After a mass expiry, revoke the remaining batches without waiting.
        while step(&store).await {}
    }
}

/// Takes the next action. Returns whether more may be due.
async fn step(store: &Store) -> bool {
    // The decision is valid only in this term; a later leader may have renewed the leases
    // (LEASE-1).
    let term = store.raft_status().term;
    let (request, count) = match next_action(store) {
        LeaseAction::Nothing => return false,
        LeaseAction::Reindex => {
            store.node().machine.write().leases_reindex(store.now_ms(), REINDEXED_MAX);
            tokio::task::yield_now().await;
            return true;
        }
        LeaseAction::Checkpoint(lease_ms) => {
            (Request::LeaseRenewMany(LeaseRenewMany { ids: Vec::new(), lease_ms }), 0)
        }
        LeaseAction::Revoke(ids, lease_ms) => {
            let count = ids.len();
            (Request::LeaseRevokeMany(LeaseRevokeMany { ids, lease_ms }), count)
        }
    };
    match store.propose_in_term(term, request).await {
        Ok(Outcome::LeaseRevokeMany(revoked)) => {
            store.metrics().lease.expired(revoked);
            count == LEASE_REVOKE_BATCH_MAX && revoked > 0
        }
        Ok(_) => false,
        Err(error) => {
            tracing::warn!(%error, "expired leases could not be revoked; trying again");
            false
        }
    }
}

/// Renews leases on the leader. Returns their TTLs, with 0 for an expired lease.
pub(crate) async fn renew_at_leader(store: &Store, ids: &[i64]) -> Result<Vec<i64>, Error> {
    let timeout = store.config().request_timeout();
    let remote = |link: Link| async move { link.renew_leases(ids, timeout).await };
    call_leader(store, || renew_local(store, ids), remote).await
}

/// Gets the remaining and granted TTL from the leader.
pub(crate) async fn time_to_live(
    store: &Store,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Error> {
    let timeout = store.config().request_timeout();
    let remote = |link: Link| async move { link.lease_time_to_live(*request, timeout).await };
    call_leader(store, || time_to_live_local(store, request), remote).await
}

/// Whether the leader would still renew a lease. The TTL cannot tell: it is 0 both in the last second
/// and between the expiry and the revocation.
pub(crate) async fn is_alive(store: &Store, id: i64) -> Result<bool, Error> {
    let timeout = store.config().request_timeout();
    let local = || async move {
        let response =
            time_to_live_local(store, &pb::LeaseTimeToLiveRequest { id, keys: false }).await?;
        Ok(response.ttl >= 0 && !store.has_expired(id))
    };
    let remote = |link: Link| async move { link.is_lease_alive(id, timeout).await };
    call_leader(store, local, remote).await
}

/// Runs an idempotent request on the leader, retrying until the request timeout.
async fn call_leader<T, H, R>(
    store: &Store,
    local: impl Fn() -> H,
    remote: impl Fn(Link) -> R,
) -> Result<T, Error>
where
    H: Future<Output = Result<T, Error>>,
    R: Future<Output = Result<T, Status>>,
{
    let attempts = async {
        loop {
            let leader = store.raft_status().leader;
            if leader == Some(store.member_id()) {
                match local().await {
                    Err(Error::NotLeader) => {}
                    result => return result,
                }
            } else if let Some(link) = leader.and_then(|it| store.router().link(it)) {
                let mut raft_status = store.watch_raft_status();
                tokio::select! {
                    result = Box::pin(remote(link)) => match result {
                        Ok(result) => return Ok(result),
                        Err(status) => tracing::debug!(%status, "the leader did not answer"),
                    },
                    // A leader whose disk hangs never answers.
                    _ = raft_status.wait_for(|now| ![None, leader].contains(&now.leader)) => {}
                }
            }
            tokio::time::sleep(LEADER_POLL).await;
        }
    };
    tokio::time::timeout(store.config().request_timeout(), attempts)
        .await
        .unwrap_or(Err(Error::Timeout))
}

/// Renews leases on the leader, through the log: a renewal known only to a deposed leader would be
/// lost (LEASE-1).
async fn renew_local(store: &Store, ids: &[i64]) -> Result<Vec<i64>, Error> {
    if !store.is_leader() {
        return Err(Error::NotLeader);
    }
    let renewing = async {
        let mut ttls = vec![0; ids.len()];
        renew_unexpired(store, store.serializable(), ids, &mut ttls).await?;
        if ttls.contains(&0) {
            // A follower may apply a grant, and answer its client, before the leader has.
            renew_unexpired(store, store.read_barrier().await?, ids, &mut ttls).await?;
        }
        Ok(ttls)
    };
    match renewing.await {
        // Makes the caller retry on the new leader.
        Err(Error::LeaderChanged) => Err(Error::NotLeader),
        renewed => renewed,
    }
}

/// Renews each of the leases that has time left and no TTL in `ttls` yet.
async fn renew_unexpired(
    store: &Store,
    view: View<'_>,
    ids: &[i64],
    ttls: &mut [i64],
) -> Result<(), Error> {
    let due = as_primary(store, || {
        let (machine, now_ms) = (view.read(), store.now_ms());
        let is_due = |at: &usize| {
            ttls[*at] == 0 && machine.may_renew_lease(now_ms, LeaseId(ids[*at])).is_ok()
        };
        let due = machine.leases_primary().then(|| (0..ids.len()).filter(is_due).collect());
        due.ok_or(MachineError::NotPrimaryLessor)
    });
    let due: Vec<usize> = due.await?;
    if !due.is_empty() {
        let renewed = store.renew_leases(due.iter().map(|at| ids[*at]).collect()).await?;
        store.metrics().lease.renewed(renewed.iter().flatten().count());
        due.into_iter().zip(renewed).for_each(|(at, ttl)| ttls[at] = ttl.unwrap_or(0));
    }
    Ok(())
}

/// `LeaseTimeToLive` on the leader. The TTL is -1 if there is no such lease.
async fn time_to_live_local(
    store: &Store,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Error> {
    // A follower may apply a change, and answer its client, before the leader has.
    let view = store.read_barrier().await?;
    let result = as_primary(store, || view.read().lease_time_to_live(store.now_ms(), request));
    match result.await {
        Err(Error::Machine(MachineError::LeaseNotFound)) => {
            Ok(pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() })
        }
        result => result,
    }
}

/// Queries the primary lessor. A new leader becomes primary only after applying all earlier
/// entries, so this retries until the request timeout.
async fn as_primary<T>(
    store: &Store,
    mut query: impl FnMut() -> Result<T, MachineError>,
) -> Result<T, Error> {
    let attempts = async {
        loop {
            match query() {
                Err(MachineError::NotPrimaryLessor) if store.is_leader() => {
                    tokio::time::sleep(PROMOTION_POLL).await;
                }
                Err(MachineError::NotPrimaryLessor) => return Err(Error::NotLeader),
                result => return Ok(result?),
            }
        }
    };
    tokio::time::timeout(store.config().request_timeout(), attempts)
        .await
        .unwrap_or(Err(Error::Timeout))
}

#[tonic::async_trait]
impl Lessor for Store {
    async fn renew(&self, ids: &[i64]) -> Result<Vec<i64>, Error> {
        renew_local(self, ids).await
    }

    async fn time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        time_to_live_local(self, request).await
    }

    fn has_expired(&self, id: i64) -> bool {
        let renewable = self.serializable().read().may_renew_lease(self.now_ms(), LeaseId(id));
        matches!(renewable, Err(MachineError::LeaseNotFound))
    }
}
