//! How Raft reaches the other members.
//!
//! Owns: which of Raft's messages goes over which connection, and its deadline. Must not know: what
//! the messages decide. A newcomer's trap: entries are pipelined: many requests are under way on
//! one stream, answered in order; a heartbeat is a request of its own on another connection.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use kijabi_proto::peer as pb;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::RaftLogStorage as _;
use openraft::{AnyError, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::applier::SnapshotData;
use super::awaited::{Awaited, Waiting};
use super::election::{Precedence, VOTE_TIMEOUTS};
use super::log_store::LogStore;
use super::pipeline::{ANSWER_TIMEOUT, Requests, Rhythm, Sent, Window};
use super::retention::Retention;
use super::rollback::Rollbacks;
use crate::condition::{Condition, Stall};
use crate::metrics::Metrics;
use crate::replication::peer::client::{call, never_sent};
use crate::replication::peer::wire::{self, Malformed};
use crate::replication::peer::{Link, Peers, snapshot};
use crate::replication::types::{LogId, Peer, TypeConfig, Vote, encode};

type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;
type Rpc<T> = Result<T, RPCError<TypeConfig>>;
type Appended<'s> = BoxStream<'s, Rpc<AppendResult<TypeConfig>>>;

/// How long a member may take for the next part of a snapshot, or to install it after the last.
const SNAPSHOT_IDLE_MAX: Duration = Duration::from_secs(600);
/// The pause after a snapshot that its receiver rejected is as long as the attempt, within these.
const SNAPSHOT_RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Between two tries to reach a member that cannot be reached.
const BACKOFF: Duration = Duration::from_millis(100);

/// Makes the connections to other members.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) precedence: Precedence,
    election_timeout: Duration,
    pub(crate) log: LogStore,
    pub(crate) awaited: Awaited,
    pub(crate) rollbacks: Rollbacks,
    pub(crate) retention: Retention,
    pub(crate) condition: Condition,
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Entries,
    Heartbeats,
}

/// The connection to one other member.
pub(crate) struct Connection {
    target: u64,
    link: Link,
    purpose: Purpose,
    waiting: Arc<Waiting>,
    /// Whether entries to this member have timed out.
    is_slow: AtomicBool,
    network: Network,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Connection {
        self.connection(target, node, Purpose::Entries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Connection {
        self.connection(target, node, Purpose::Heartbeats)
    }
}

impl Network {
    pub(crate) fn new(
        peers: Peers,
        metrics: Arc<Metrics>,
        log: LogStore,
        election_timeout: Duration,
    ) -> Self {
        Self {
            peers,
            metrics,
            precedence: Precedence::new(election_timeout),
            election_timeout,
            log,
            awaited: Awaited::default(),
            rollbacks: Rollbacks::default(),
            retention: Retention::default(),
            condition: Condition::default(),
        }
    }

    /// Makes a member that is being repaired keep what it may have promised before: votes up to
    /// `term`, and entries up to `last`.
    pub(crate) async fn respect(&self, term: u64, last: LogId) -> std::io::Result<()> {
        const NOBODY: u64 = 0;
        self.rollbacks.set_aside(last);
        if self.log.vote()?.is_none_or(|vote| vote.leader_id.term < term) {
            self.log.clone().save_vote(&Vote::new(term, NOBODY)).await?;
        }
        Ok(())
    }

    /// Whether this member may campaign.
    pub(crate) fn may_lead(&self) -> bool {
        self.rollbacks.is_whole(&self.log) && self.condition.stall() != Some(Stall::Log)
    }

    fn connection(&self, target: u64, node: &Peer, purpose: Purpose) -> Connection {
        let link = self.peers.link(target, &node.peer_urls);
        Connection {
            target,
            link,
            purpose,
            waiting: self.awaited.at(target),
            is_slow: AtomicBool::new(false),
            network: self.clone(),
        }
    }
}

fn being_purged() -> Status {
    Status::aborted("the entries that it lacks are being purged")
}

async fn unless_cut_off<T>(
    cut_off: impl Future<Output = ()>,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        result = work => result,
        () = cut_off => Err(being_purged()),
    }
}

impl Connection {
    fn failed(&self, status: &Status) -> RPCError<TypeConfig> {
        self.network.metrics.peers.failed(self.target);
        self.network.peers.activity().refused(self.target, status);
        tracing::debug!(target_member = %format_args!("{:x}", self.target), %status, "peer");
        let error = AnyError::error(format!("member {:x}: {status}", self.target));
        if never_sent(status) {
            return Unreachable::new(&error).into();
        }
        NetworkError::new(&error).into()
    }

    fn vote_limit(&self) -> Duration {
        self.network.election_timeout * VOTE_TIMEOUTS
    }

    fn malformed(&self, error: &Malformed) -> RPCError<TypeConfig> {
        self.failed(&Status::data_loss(error.to_string()))
    }

    /// An answer as Raft may have it.
    fn checked(
        &self,
        answer: Result<AppendResult<TypeConfig>, Malformed>,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let answer = answer.map_err(|error| self.malformed(&error))?;
        if let Err(AppendError::Conflict { log_id: conflict, .. }) = &answer {
            let admitted = self.network.rollbacks.admit_conflict(self.target, conflict);
            // Raft pauses before it tries an unreachable member again.
            admitted.map_err(|status| Unreachable::new(&status))?;
        }
        Ok(answer)
    }

    /// Ends the stream of a follower that is too far behind; Raft then sends it a snapshot.
    fn keeps_up(&self, answer: AppendResult<TypeConfig>) -> Rpc<AppendResult<TypeConfig>> {
        if let Ok(matched) = &answer
            && self.network.retention.blocks_purge(matched.map_or(0, |id| id.index))
        {
            return Err(self.failed(&being_purged()));
        }
        Ok(answer)
    }

    async fn beat(
        &mut self,
        beat: AppendEntriesRequest<TypeConfig>,
        limit: Duration,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let message = wire::from_append(beat)
            .map_err(|error| self.failed(&Status::internal(error.to_string())))?;
        let started = kijabi_base::clock::now();
        let answer = call(limit, self.link.control.heartbeat(message)).await;
        let answer = answer.map_err(|status| {
            self.network.metrics.peers.heartbeat_failed();
            self.failed(&status)
        })?;
        self.network.metrics.peers.round_trip(self.target, started.elapsed());
        self.checked(wire::to_appended(answer))
    }

    /// Opens the stream of entries: requests go out as long as there is a place for them, and
    /// each answer makes one free.
    async fn pipeline<S>(&mut self, input: S) -> Rpc<Appended<'_>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let window = Arc::<Window>::default();
        let requests = Requests {
            input,
            window: Arc::clone(&window),
            appended: self.network.log.appended(),
            waiting: Arc::clone(&self.waiting),
            retention: self.network.retention.clone(),
            sent: Sent::default(),
            rhythm: Rhythm::default(),
        };
        let messages = futures::stream::unfold(requests, |mut requests| async move {
            requests.next().await.map(|message| (message, requests))
        });
        // The connection would keep the requests' stream after the answers were dropped.
        let (wanted, unwanted) = oneshot::channel::<()>();
        let mut cut_off = Box::pin(self.network.retention.until_cut_off(self.target));
        let opening = call(ANSWER_TIMEOUT, self.link.log.append(messages.take_until(unwanted)));
        let answers = match unless_cut_off(&mut cut_off, opening).await {
            Ok(answers) => answers,
            Err(status) => {
                drop(wanted);
                // Raft waits between two requests, but here it was not asked for the first.
                tokio::time::sleep(BACKOFF).await;
                return Err(self.failed(&status));
            }
        };
        let this = &*self;
        let going = Some((answers, window, wanted, cut_off));
        let appended = futures::stream::unfold(going, move |going| async move {
            let (mut answers, window, wanted, mut cut_off) = going?;
            match unless_cut_off(&mut cut_off, window.next_answer(&mut answers, &this.is_slow))
                .await
            {
                Ok(Some(answer)) => {
                    let answer = this.checked(answer).and_then(|answer| this.keeps_up(answer));
                    let going_on = matches!(answer, Ok(Ok(_)));
                    Some((answer, going_on.then_some((answers, window, wanted, cut_off))))
                }
                Ok(None) => None,
                Err(status) => Some((Err(this.failed(&status)), None)),
            }
        });
        Ok(Box::pin(appended))
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let input = futures::stream::iter([rpc]);
        let mut answers = self.stream_append(input, option).await?;
        match answers.next().await {
            Some(answer) => answer,
            None => Err(NetworkError::from_string("the stream ended without an answer").into()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Rpc<Appended<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // The stream is opened also with nothing to send: its end is how the other member
            // learns that this one is gone.
            if self.purpose == Purpose::Entries {
                return self.pipeline(input).await;
            }
            let Some(beat) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as Appended<'s>);
            };
            // A later answer would not renew the leader's lease.
            let answer = self.beat(beat, self.network.election_timeout).await;
            Ok(Box::pin(futures::stream::iter([answer])) as Appended<'s>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.network
            .rollbacks
            .admit_candidate(rpc.last_log_id)
            .map_err(|why| NetworkError::new(&why))?;
        self.link.greet(self.vote_limit());
        let message = wire::from_vote_request(&rpc);
        let answer = call(self.vote_limit(), self.link.control.vote(message)).await;
        let answer = answer.map_err(|status| self.failed(&status))?;
        wire::to_vote_response(answer).map_err(|error| self.malformed(&error))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.network
            .rollbacks
            .admit_candidate(rpc.last_log_id)
            .map_err(|why| NetworkError::new(&why))?;
        self.link.greet(self.vote_limit());
        let message = wire::from_vote_request(&rpc);
        let answer = call(self.vote_limit(), self.link.control.pre_vote(message)).await;
        let answer = answer.map_err(|status| self.failed(&status))?;
        if answer.granted && self.network.precedence.remaining().is_some() {
            return Err(NetworkError::from_string("another candidate goes first").into());
        }
        wire::to_vote_response(answer).map_err(|error| self.malformed(&error))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let (term, is_target) =
            (request.from_leader().leader_id.term, *request.to_node_id() == self.target);
        if is_target {
            self.network.precedence.transfer_begins(term);
        }
        let message = wire::from_transfer(&request);
        let answer = call(self.vote_limit(), self.link.control.transfer_leader(message)).await;
        if is_target && !answer.as_ref().is_ok_and(|it| it.refusal.is_empty()) {
            self.network.precedence.transfer_failed(term);
        }
        let refusal = answer.map_err(|status| self.failed(&status))?.refusal;
        if refusal.is_empty() {
            return Ok(Ok(()));
        }
        Err(NetworkError::from_string(refusal).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let last_index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let transfer = self.network.retention.begin(self.target, last_index);
        // Raft tries a member that is down ten times a second: the snapshot is not opened for that.
        let greeted = call(ANSWER_TIMEOUT, self.link.control.greet(pb::GreetRequest {})).await;
        greeted.map_err(|status| self.failed(&status))?;
        let meta = encode(&snapshot.meta)
            .map_err(|error| self.failed(&Status::internal(error.to_string())))?;
        let head = pb::SnapshotHead { vote: Some(wire::from_vote(&vote)), meta };
        let parts = snapshot::parts(head, snapshot.snapshot, self.network.condition.clone());
        let parts = tokio_stream::wrappers::ReceiverStream::new(parts);
        let (parts, stalled) = snapshot::watch_progress(parts, SNAPSHOT_IDLE_MAX);
        let started = kijabi_base::clock::now();
        let _under_way = self.network.metrics.peers.sending_snapshot(self.target);
        let (mut cancel, mut bulk) = (std::pin::pin!(cancel), (self.link.bulk)());
        let answer = tokio::select! {
            closed = &mut cancel => return Err(closed.into()),
            answer = bulk.snapshot(parts) => answer.map(tonic::Response::into_inner),
            () = stalled => Err(Status::deadline_exceeded("the transfer makes no progress")),
        };
        self.network.metrics.peers.snapshot_sent(self.target, started.elapsed(), answer.is_ok());
        if let Err(status) = &answer
            && matches!(status.code(), Code::DataLoss | Code::DeadlineExceeded)
        {
            let to = format!("{:x}", self.target);
            tracing::warn!(to, error = status.message(), "a snapshot was not installed");
            drop(transfer);
            let pause = started.elapsed().clamp(SNAPSHOT_RETRY.0, SNAPSHOT_RETRY.1);
            let _ = tokio::time::timeout(pause, cancel).await;
            return Err(self.failed(status).into());
        }
        let answer = answer.map_err(|status| self.failed(&status))?;
        let vote = wire::to_vote(answer.vote).map_err(|error| self.malformed(&error))?;
        transfer.installed();
        Ok(SnapshotResponse::new(vote))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}
