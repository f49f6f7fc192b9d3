//! What the leader does for leases: it puts renewals into the log, ends the leases that have run
//! out, and tells the log how late it is for them.
//!
//! Owns: when these are proposed. Must not know: deadlines. A newcomer's trap: leases end only
//! through the log, so that every member loses their keys at the same revision, and one that was
//! renewed before its end comes through the log stays.
// Differs from etcd: a renewal goes through the log, many of them in one entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::limits::{
    LEASE_RENEW_BATCHES_IN_FLIGHT_MAX, LEASE_RENEWALS_WAITING_MAX, LEASE_REVOKE_BATCH_MAX,
};
use kijabi_base::tasks;
use kijabi_machine::{Error as MachineError, LeaseId, Outcome};
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{LeaseRenewMany, LeaseRevokeMany};
use kijabi_proto::etcdserverpb as pb;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tonic::Status;

use crate::error::Error;
use crate::replication::peer::Link;
use crate::replication::port::Lessor;
use crate::store::{Renewal, Store};

/// How often the leader looks for expired leases, as etcd does.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a keep-alive waits between two looks whether this member has become the leader's own
/// keeper of time.
const PROMOTION_POLL: Duration = Duration::from_millis(20);
/// Between two tries to ask the leader, etcd's.
const LEADER_POLL: Duration = Duration::from_millis(50);
/// Renewals in one entry of the log.
const ENTRY_RENEWALS_MAX: usize = 4_096;

/// The queue's two ends.
pub(crate) fn queue() -> (mpsc::Sender<Renewal>, mpsc::Receiver<Renewal>) {
    mpsc::channel(LEASE_RENEWALS_WAITING_MAX)
}

/// Puts renewals into the log until the queue closes: what arrives while others are on their way
/// goes together.
pub(crate) async fn renew(mut queue: mpsc::Receiver<Renewal>, store: Store) {
    let in_flight = Arc::new(Semaphore::new(LEASE_RENEW_BATCHES_IN_FLIGHT_MAX));
    let mut drained: Vec<Renewal> = Vec::new();
    loop {
        let Ok(place) = Arc::clone(&in_flight).acquire_owned().await else { return };
        if queue.recv_many(&mut drained, ENTRY_RENEWALS_MAX).await == 0 {
            return;
        }
        let mut by_id: BTreeMap<LeaseId, Vec<oneshot::Sender<_>>> = BTreeMap::new();
        for Renewal { id, answer } in drained.drain(..) {
            by_id.entry(id).or_default().push(answer);
        }
        let store = store.clone();
        tasks::spawn("lease renewals", async move {
            let answers = renew_all(&store, by_id.keys().map(|id| id.0).collect()).await;
            drop(place);
            for (number, waiters) in by_id.into_values().enumerate() {
                let answer = match &answers {
                    Ok(ttls) => match ttls.get(number).copied().flatten() {
                        Some(ttl) => Ok(ttl),
                        None => Err(MachineError::LeaseNotFound.into()),
                    },
                    Err(error) => Err(error.clone()),
                };
                // Who asked may have gone.
                for waiter in waiters {
                    let _ = waiter.send(answer.clone());
                }
            }
        });
    }
}

/// The TTL of each lease, in the same order.
async fn renew_all(store: &Store, ids: Vec<i64>) -> Result<Vec<Option<i64>>, Error> {
    let term = store.standing().term;
    let lease_ms = store.machine().read().lease_time_ms(store.now_ms());
    let request = Request::LeaseRenewMany(LeaseRenewMany { ids, lease_ms });
    match store.propose_in(term, request).await? {
        Outcome::LeaseRenewMany(ttls) => Ok(ttls),
        _ => Err(Error::Stopped),
    }
}

/// What is due about leases.
enum Due {
    Nothing,
    Stamp(i64),
    Expired(Vec<i64>, i64),
}

fn due(store: &Store) -> Due {
    let machine = store.machine().read();
    let now_ms = store.now_ms();
    if !machine.leases_primary() {
        return Due::Nothing;
    }
    let ids = machine.leases_expired(now_ms, LEASE_REVOKE_BATCH_MAX);
    let lease_ms = machine.lease_time_ms(now_ms);
    if !ids.is_empty() {
        return Due::Expired(ids.into_iter().map(|id| id.0).collect(), lease_ms);
    }
    if machine.is_lease_stamp_due(now_ms) { Due::Stamp(lease_ms) } else { Due::Nothing }
}

/// Proposes the end of expired leases while this member leads, and how late it is.
pub(crate) async fn expire(store: Store) {
    let mut interval = kijabi_base::clock::every(INTERVAL);
    loop {
        interval.tick().await;
        // Many may have run out at once: the rest goes without waiting.
        while step(&store).await {}
    }
}

/// Proposes what is due; whether there may be more.
async fn step(store: &Store) -> bool {
    // What is seen now is right in this term; a later leader may know better (LEASE-1).
    let term = store.standing().term;
    let (request, asked) = match due(store) {
        Due::Nothing => return false,
        Due::Stamp(lease_ms) => {
            (Request::LeaseRenewMany(LeaseRenewMany { ids: Vec::new(), lease_ms }), 0)
        }
        Due::Expired(ids, lease_ms) => {
            let asked = ids.len();
            (Request::LeaseRevokeMany(LeaseRevokeMany { ids, lease_ms }), asked)
        }
    };
    match store.propose_in(term, request).await {
        Ok(Outcome::LeaseRevokeMany(revoked)) => {
            store.metrics().lease.expired(revoked);
            asked == LEASE_REVOKE_BATCH_MAX && revoked > 0
        }
        Ok(_) => false,
        Err(error) => {
            tracing::warn!(%error, "expired leases could not be revoked; trying again");
            false
        }
    }
}

/// Renews leases at whichever member leads; returns their TTLs, with 0 for one that has ended.
pub(crate) async fn renew_at_leader(store: &Store, ids: &[i64]) -> Result<Vec<i64>, Error> {
    let limit = store.config().request_timeout();
    let there = |link: Link| async move { link.renew_leases(ids, limit).await };
    ask_leader(store, || renew_here(store, ids), there).await
}

/// Remaining and granted time, from whichever member leads.
pub(crate) async fn time_to_live(
    store: &Store,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Error> {
    let limit = store.config().request_timeout();
    let there = |link: Link| async move { link.lease_time_to_live(*request, limit).await };
    ask_leader(store, || time_to_live_here(store, request), there).await
}

/// Asking twice does no harm, so the leader is asked for as long as a request may take.
async fn ask_leader<T, H, R>(
    store: &Store,
    here: impl Fn() -> H,
    there: impl Fn(Link) -> R,
) -> Result<T, Error>
where
    H: Future<Output = Result<T, Error>>,
    R: Future<Output = Result<T, Status>>,
{
    let asking = async {
        loop {
            let leader = store.standing().leader;
            if leader == store.member_id() {
                match here().await {
                    Err(Error::NotLeader) => {}
                    answer => return answer,
                }
            } else if let Some(link) = store.route().to(leader) {
                let mut standing = store.watch_standing();
                tokio::select! {
                    answer = Box::pin(there(link)) => match answer {
                        Ok(answer) => return Ok(answer),
                        Err(status) => tracing::debug!(%status, "the leader did not answer"),
                    },
                    // A leader whose disk hangs never answers.
                    _ = standing.wait_for(|now| ![0, leader].contains(&now.leader)) => {}
                }
            }
            tokio::time::sleep(LEADER_POLL).await;
        }
    };
    tokio::time::timeout(store.config().request_timeout(), asking)
        .await
        .unwrap_or(Err(Error::Timeout))
}

/// Renews leases on the leader, through the log: a renewal that only a deposed leader knew of
/// would be worth nothing (LEASE-1).
async fn renew_here(store: &Store, ids: &[i64]) -> Result<Vec<i64>, Error> {
    if !store.is_leader() {
        return Err(Error::NotLeader);
    }
    let renewing = async {
        let mut queued: Vec<Queued> = ids.iter().map(|_| None).collect();
        queue_living(store, ids, &mut queued).await?;
        if queued.iter().any(Option::is_none) {
            // A follower may apply a grant, and answer its client, before the leader has.
            store.read_barrier().await?;
            queue_living(store, ids, &mut queued).await?;
        }
        let mut ttls = vec![0; ids.len()];
        for (ttl, renewed) in ttls.iter_mut().zip(queued) {
            let Some(renewed) = renewed else { continue };
            match renewed.await.unwrap_or(Err(Error::Stopped)) {
                Err(Error::Machine(MachineError::LeaseNotFound)) => continue,
                renewed => *ttl = renewed?,
            }
            store.metrics().lease.renewed();
        }
        Ok(ttls)
    };
    match renewing.await {
        // Whoever leads now may be asked.
        Err(Error::LeaderChanged) => Err(Error::NotLeader),
        renewed => renewed,
    }
}

/// Where the outcome of a renewal arrives, if it was queued.
type Queued = Option<oneshot::Receiver<Result<i64, Error>>>;

/// Queues a renewal for each of the leases that has time left and is not queued yet.
async fn queue_living(store: &Store, ids: &[i64], queued: &mut [Queued]) -> Result<(), Error> {
    let living = as_leader(store, || {
        let (machine, now_ms) = (store.machine().read(), store.now_ms());
        let lives = |id: &i64| machine.may_renew_lease(now_ms, LeaseId(*id)).is_ok();
        let living = machine.leases_primary().then(|| ids.iter().map(lives).collect::<Vec<_>>());
        living.ok_or(MachineError::NotPrimaryLessor)
    });
    for (at, lives) in living.await?.into_iter().enumerate() {
        if lives && queued[at].is_none() {
            // Without yielding, which would spread the batch over several entries.
            let queuing = tokio::task::unconstrained(store.queue_renewal(LeaseId(ids[at])));
            queued[at] = Some(queuing.await?);
        }
    }
    Ok(())
}

/// The leader's answer to time to live; a TTL below zero if there is no such lease.
async fn time_to_live_here(
    store: &Store,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Error> {
    let answer = as_leader(store, || {
        let machine = store.machine().read();
        machine.lease_time_to_live(store.now_ms(), request)
    });
    match answer.await {
        Err(Error::Machine(MachineError::LeaseNotFound)) => {
            Ok(pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() })
        }
        answer => answer,
    }
}

/// Asks the keeper of the leases' time. A new leader keeps it only from the moment it has applied
/// what was before it, so it is asked again for as long as a request may take.
async fn as_leader<T>(
    store: &Store,
    mut ask: impl FnMut() -> Result<T, MachineError>,
) -> Result<T, Error> {
    let asking = async {
        let mut has_caught_up = false;
        loop {
            match ask() {
                // A follower may apply a grant, and answer its client, before the leader has.
                Err(MachineError::LeaseNotFound) if !has_caught_up => {
                    store.read_barrier().await?;
                    has_caught_up = true;
                }
                Err(MachineError::NotPrimaryLessor) if store.is_leader() => {
                    tokio::time::sleep(PROMOTION_POLL).await;
                }
                Err(MachineError::NotPrimaryLessor) => return Err(Error::NotLeader),
                answer => return Ok(answer?),
            }
        }
    };
    tokio::time::timeout(store.config().request_timeout(), asking)
        .await
        .unwrap_or(Err(Error::Timeout))
}

#[tonic::async_trait]
impl Lessor for Store {
    async fn renew(&self, ids: &[i64]) -> Result<Vec<i64>, Error> {
        renew_here(self, ids).await
    }

    async fn time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        time_to_live_here(self, request).await
    }
}
