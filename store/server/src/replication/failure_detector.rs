//! The failure detector: replaces a crashed leader without waiting for the election timeout.
//!
//! A leader counts as failed when its AppendEntries stream has closed and its peer URLs *refuse*
//! connections, which only a live host does for a closed port. A paused, slow or partitioned leader
//! refuses nothing, and times out as in etcd. A leader that accepts no connections, even through a
//! tunnel, also counts as failed: it would keep sending heartbeats while no follower could forward
//! a write or a read. Once a quorum agrees, the voter with the longest log campaigns.
//!
//! Safety does not depend on this. The candidate still needs a quorum of votes in a new term, so a
//! false positive costs an election and never an acknowledged write (no read relies on a leader
//! lease).
// Differs from etcd: it always waits for the election timeout.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock::{self, Instant};
use kijabi_proto::peer as pb;
use openraft::raft::TransferLeaderRequest;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};

use crate::base::ids::MemberId;
use crate::base::limits::FAILURE_PROBES_MAX;
use crate::replication::consensus::{Network, Raft};
use crate::replication::peer::AppendStreams;
use crate::replication::peer::resolver::Resolver;
use crate::replication::peer::wire::{from_id, to_id};
use crate::replication::router::Router;
use crate::replication::types::{LogId, Vote};

/// Delay before each probe. An exiting process closes its sockets one by one.
const PROBE_DELAYS: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(2),
    Duration::from_millis(8),
    Duration::from_millis(20),
    Duration::from_millis(40),
];
/// A connection attempt that takes longer does not count as refused.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// Timeout for another voter to run its own probes and respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How many times to query the other voters about one leader.
const ROUNDS: u32 = 5;
const ROUND_DELAY: Duration = Duration::from_millis(60);
/// Election timeouts for which connections must fail before a leader counts as unreachable.
const UNREACHABLE_TIMEOUTS: u32 = 3;
/// Election timeouts for which it is then denied votes: it may have the longest log, and would win
/// again.
const BARRED_TIMEOUTS: u32 = 6;

/// Detects the failure of this member's leader. Clones share state.
#[derive(Clone)]
pub(crate) struct FailureDetector {
    router: Router,
    network: Network,
    streams: AppendStreams,
    /// Shared between probes, because a DNS lookup can outlast the probe that started it.
    resolver: Resolver,
    election_timeout: Duration,
    /// Bounds concurrent probes: one for each querying member, and this member's own.
    probes: Arc<Semaphore>,
    /// Whether this member is running its own detection rounds.
    is_probing: Arc<AtomicBool>,
    /// Notified when a peer's query found that the leader has failed.
    failure_reported: Arc<Notify>,
    /// The last leader that this member and another could not connect to, and when.
    barred: Arc<Mutex<Option<(MemberId, Instant)>>>,
}

/// The result of probing a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// Its process has exited, or it is unreachable.
    Failed,
    /// It is replicating again, or is no longer the current leader.
    AliveOrReplaced,
    /// It has no stream, but refuses no connection yet; it may be exiting.
    Inconclusive,
}

/// The result of one detection round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoundResult {
    /// Nothing is left to do.
    Done,
    /// Another round is needed.
    Retry,
}

// === impl FailureDetector ===

impl FailureDetector {
    pub(crate) fn new(
        router: Router,
        network: Network,
        streams: AppendStreams,
        election_timeout: Duration,
    ) -> Self {
        let probes = Arc::new(Semaphore::new(FAILURE_PROBES_MAX));
        Self {
            router,
            network,
            streams,
            resolver: Resolver::default(),
            election_timeout,
            probes,
            is_probing: Arc::default(),
            failure_reported: Arc::default(),
            barred: Arc::default(),
        }
    }

    /// Probes the leader whenever an AppendEntries stream closes, and when a peer reports its
    /// failure: a new leader may have had no stream to this member yet.
    pub(crate) async fn run(self) {
        let mut closed = self.streams.closed();
        loop {
            tokio::select! {
                changed = closed.changed() => if changed.is_err() { return },
                () = self.failure_reported.notified() => {}
                () = self.wait_until_leader_unreachable() => {}
            }
            self.is_probing.store(true, Ordering::Relaxed);
            for _ in 0..ROUNDS {
                if self.round().await == RoundResult::Done {
                    break;
                }
                tokio::time::sleep(ROUND_DELAY).await;
            }
            self.is_probing.store(false, Ordering::Relaxed);
        }
    }

    async fn wait_until_leader_unreachable(&self) {
        loop {
            tokio::time::sleep(self.election_timeout).await;
            let leader = self.router.raft().metrics().borrow_watched().current_leader;
            if leader.is_some_and(|leader| self.is_unreachable(leader)) {
                return;
            }
        }
    }

    fn is_unreachable(&self, member: MemberId) -> bool {
        self.router.is_unreachable(member, self.election_timeout * UNREACHABLE_TIMEOUTS)
    }

    /// Called when another member also suspects this leader.
    fn bar_if_unreachable(&self, leader: &Vote) {
        let id = leader.leader_id.voted_for;
        if self.is_unreachable(id) {
            *self.barred.lock() = Some((id, clock::now()));
        }
    }

    /// Whether a candidate has just been replaced as unreachable, and still is.
    pub(crate) fn is_barred(&self, candidate: MemberId) -> bool {
        let (barred, timeout) = (*self.barred.lock(), self.election_timeout * BARRED_TIMEOUTS);
        barred.is_some_and(|(id, at)| id == candidate && at.elapsed() < timeout)
            && self.is_unreachable(candidate)
    }

    /// Answers a peer's query with whether that leader has failed, and the local last log id.
    pub(crate) async fn handle_query(&self, leader: &Vote) -> pb::GoneResponse {
        self.bar_if_unreachable(leader);
        let gone = self.probe(leader).await == ProbeResult::Failed;
        // The querying peer may leave the campaign to this member.
        if gone && !self.is_probing.load(Ordering::Relaxed) {
            self.failure_reported.notify_one();
        }
        pb::GoneResponse { gone, last: last_log_id(self.router.raft()).as_ref().map(from_id) }
    }

    async fn round(&self) -> RoundResult {
        let raft = self.router.raft();
        let (local_id, leader, joint) = {
            let metrics = raft.metrics();
            let current = metrics.borrow_watched();
            let joint = current.membership_config.membership().get_joint_config().clone();
            (current.id, current.vote, joint)
        };
        let is_voter = joint.iter().any(|voters| voters.contains(&local_id));
        if !is_voter || !self.network.may_campaign() || leader.leader_id.voted_for == local_id {
            return RoundResult::Done;
        }
        match self.probe(&leader).await {
            ProbeResult::Failed => {}
            ProbeResult::AliveOrReplaced => return RoundResult::Done,
            ProbeResult::Inconclusive => return RoundResult::Retry,
        }
        let local_last = last_log_id(raft);
        let others: std::collections::BTreeSet<MemberId> = joint
            .iter()
            .flatten()
            .copied()
            .filter(|id| *id != local_id && *id != leader.leader_id.voted_for)
            .collect();
        // No election timeout replaces an unreachable leader, so distant members are waited for.
        let is_unreachable = self.is_unreachable(leader.leader_id.voted_for);
        let timeout = if is_unreachable { self.election_timeout } else { RESPONSE_TIMEOUT };
        let queries = others.iter().filter_map(|id| Some((*id, self.router.link(*id)?)));
        let queries = queries.map(|(id, link)| async move {
            let response = link.query_leader_failure(&leader, timeout).await.ok()?;
            response.gone.then(|| (response.last.map(to_id), id))
        });
        let agreeing: Vec<(Option<LogId>, MemberId)> =
            join_all(queries).await.into_iter().flatten().collect();
        let agrees =
            |id: &MemberId| *id == local_id || agreeing.iter().any(|(_, other)| other == id);
        let has_quorum = joint
            .iter()
            .all(|voters| voters.iter().filter(|id| agrees(id)).count() * 2 > voters.len());
        if has_quorum {
            self.bar_if_unreachable(&leader);
        }
        // Only the voter with the longest log campaigns, to avoid a split vote.
        if !has_quorum || agreeing.iter().any(|other| *other > (local_last, local_id)) {
            return RoundResult::Retry;
        }
        tracing::info!(
            leader = %format_args!("{:x}", leader.leader_id.voted_for),
            "a quorum sees that the leader{}; starting an election",
            if is_unreachable { " accepts no connections" } else { "'s process has exited" }
        );
        // Act as if the leader had transferred leadership, as it would have in a graceful shutdown.
        match raft
            .handle_transfer_leader(TransferLeaderRequest::new(leader, local_id, local_last))
            .await
        {
            Ok(_) => RoundResult::Retry,
            Err(_stopped) => RoundResult::Done,
        }
    }

    /// Probes the leader of this vote a few times.
    async fn probe(&self, leader: &Vote) -> ProbeResult {
        let Ok(_permit) = self.probes.try_acquire() else { return ProbeResult::Inconclusive };
        let id = leader.leader_id.voted_for;
        for delay in PROBE_DELAYS {
            tokio::time::sleep(delay).await;
            let urls = {
                let metrics = self.router.raft().metrics();
                let current = metrics.borrow_watched();
                if !leader.committed || current.vote != *leader {
                    return ProbeResult::AliveOrReplaced;
                }
                let membership = current.membership_config.membership();
                let Some(peer) = membership.get_node(&id) else {
                    return ProbeResult::AliveOrReplaced;
                };
                peer.peer_urls.clone()
            };
            // An open stream may be about to close too, so keep probing.
            if self.is_unreachable(id)
                || (!self.streams.is_open(id) && all_refuse(&self.resolver, &urls).await)
            {
                return ProbeResult::Failed;
            }
        }
        if self.streams.is_open(id) {
            ProbeResult::AliveOrReplaced
        } else {
            ProbeResult::Inconclusive
        }
    }
}

fn last_log_id(raft: &Raft) -> Option<LogId> {
    raft.data_metrics().borrow_watched().last_log
}

/// Whether every URL refuses connections.
async fn all_refuse(resolver: &Resolver, urls: &[String]) -> bool {
    for url in urls {
        let Some((_, address)) = url.split_once("://") else { return false };
        let connecting = async { TcpStream::connect(&resolver.resolve(address).await?[..]).await };
        match tokio::time::timeout(PROBE_TIMEOUT, connecting).await {
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {}
            _ => return false,
        }
    }
    !urls.is_empty()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn leader_fails_only_if_every_address_refuses() {
        let resolver = Resolver::default();
        let all_refuse = async |urls: &[String]| all_refuse(&resolver, urls).await;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let listening = format!("http://{}", listener.local_addr().unwrap());
        // A port that is bound but not listened on refuses, and nobody else is given it.
        let bound = tokio::net::TcpSocket::new_v4().unwrap();
        bound.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let closed = format!("https://{}", bound.local_addr().unwrap());
        assert!(!all_refuse(std::slice::from_ref(&listening)).await);
        assert!(all_refuse(std::slice::from_ref(&closed)).await);
        assert!(!all_refuse(&[closed, listening]).await);
        assert!(!all_refuse(&[]).await);
        assert!(!all_refuse(&["http://no.such.host.invalid:1".into()]).await);
        assert!(!all_refuse(&["unixs".into()]).await);
    }
}
