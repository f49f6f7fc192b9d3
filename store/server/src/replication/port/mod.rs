//! What other members ask of this one.
//!
//! Owns: answering them. Must not know: who they are (`admit.rs` has checked it), or the meaning
//! of entries. A newcomer's trap: the id in a vote must be the sender's, or else one member could
//! speak for another.

mod admission;
mod entries;
mod legacy;
mod proposals;
mod renewals;
mod tunnels;
mod vouch;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::{Request as HttpRequest, Response as HttpResponse};
use http_body::Frame;
use http_body_util::BodyExt as _;
use hyper::body::Incoming as Body;
use kijabi_base::tasks::Shutdown;
use kijabi_proto::etcdserverpb as etcd;
use kijabi_proto::peer as pb;
use kijabi_proto::peer::peer_server::{Peer, PeerServer};
use kijabi_proto::peer::snapshot_part::Part;
use kijabi_proto::peer::tunnel_server::TunnelServer;
use openraft::raft::{AppendError, TransferLeaderError, VoteRequest};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use openraft::{ReadPolicy, Snapshot};
use prometheus::IntCounter;
use tokio::sync::Semaphore;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tower::Service as _;

use self::entries::{Entries, check_vote};
pub(crate) use self::legacy::LegacySenders;
use self::proposals::Taker;
use self::vouch::Vouchers;
use crate::condition::{Integrity, Stall};
use crate::error::Error;
use crate::fatal::Fatal;
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::logging::Repeats;
use crate::metrics::Metrics;
use crate::metrics::peers::Traffic;
use crate::replication::consensus::election::Precedence;
use crate::replication::consensus::{Applier, Awaited, LogStore, Raft, Rollbacks, TypeConfig};
use crate::replication::demise::Demise;
use crate::replication::node::Node;
use crate::replication::peer::Contact;
use crate::replication::peer::Streams;
use crate::replication::peer::admit::Refusal;
use crate::replication::peer::client::DAMAGED;
use crate::replication::peer::snapshot::{self, Incoming};
use crate::replication::peer::tunnel;
use crate::replication::peer::wire::{self, Malformed};
use crate::replication::types::{SnapshotMeta, decode};
use crate::status::EtcdError;

/// How long the next part of a snapshot may take.
const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// The service on the peer URLs. Cloning shares.
#[derive(Clone)]
pub(crate) struct PeerPort(Arc<Inner>);

/// What followers ask the leader about leases.
#[tonic::async_trait]
pub(crate) trait Lessor: Send + Sync {
    async fn renew(&self, ids: &[i64]) -> Result<Vec<i64>, Error>;
    async fn time_to_live(
        &self,
        request: &etcd::LeaseTimeToLiveRequest,
    ) -> Result<etcd::LeaseTimeToLiveResponse, Error>;
}

/// What of the member the service needs.
pub(crate) struct PeerPortParts {
    pub(crate) log: LogStore,
    pub(crate) applier: Applier,
    pub(crate) awaited: Awaited,
    pub(crate) rollbacks: Rollbacks,
    pub(crate) precedence: Precedence,
    pub(crate) node: Node,
    pub(crate) legacy: LegacySenders,
    pub(crate) integrity: Integrity,
    pub(crate) lessor: Box<dyn Lessor>,
    pub(crate) contact: Contact,
    pub(crate) streams: Streams,
    pub(crate) demise: Demise,
    pub(crate) fatal: Fatal,
    /// Ends the streams that would never end by themselves.
    pub(crate) stop: Shutdown,
    pub(crate) metrics: Arc<Metrics>,
}

struct Inner {
    parts: PeerPortParts,
    raft: Raft,
    vouchers: Vouchers,
    taker: Taker,
    /// One snapshot comes in at a time.
    receiving: Semaphore,
    /// One state goes out at a time to a member that has lost its own.
    sending: Arc<Semaphore>,
    refusals: Repeats<std::mem::Discriminant<Refusal>>,
}

/// The sender, as the headers name it.
#[derive(Clone, Copy)]
struct Sender(u64);

// === impl PeerPort ===

impl PeerPort {
    pub(crate) fn new(parts: PeerPortParts) -> Self {
        let raft = parts.node.route.raft().clone();
        let taker = Taker::new(raft.clone(), parts.awaited.clone());
        let vouchers = Vouchers::new(parts.node.clone());
        Self(Arc::new(Inner {
            parts,
            raft,
            vouchers,
            taker,
            receiving: Semaphore::new(1),
            sending: Arc::new(Semaphore::new(1)),
            refusals: Repeats::default(),
        }))
    }

    /// Whether the answer to a request reads the state machine.
    pub(crate) fn reads_state(path: &str) -> bool {
        let call = path.strip_prefix("/kijabi.peer.v1.Peer/");
        path == renewals::PATH || matches!(call, Some("Digest" | "LeaseRenew" | "LeaseTimeToLive"))
    }

    /// Answers a gRPC request.
    pub(crate) async fn answer(
        &self,
        mut request: HttpRequest<Body>,
    ) -> HttpResponse<tonic::body::Body> {
        let admitted = self.admit(request.uri().path(), request.headers()).await;
        match admitted {
            Ok(sender) => {
                request.extensions_mut().insert(Sender(sender));
                if tunnel::is_offer(&request) {
                    let Ok(response) = TunnelServer::new(self.clone()).call(request).await;
                    return response;
                }
                let Traffic { sent, received } = self.0.parts.metrics.peers.traffic(sender);
                let request = request.map(|body| body.map_frame(counted(received)));
                let mut server = PeerServer::new(self.clone())
                    .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
                let response = if request.uri().path() == renewals::PATH {
                    renewals::answer(self.clone(), request.map(tonic::body::Body::new)).await
                } else {
                    server.call(request).await.unwrap_or_else(|never| match never {})
                };
                response.map(|body| tonic::body::Body::new(body.map_frame(counted(sent))))
            }
            Err(refusal) => {
                if let Some(omitted) = self.0.refusals.admit(std::mem::discriminant(&refusal)) {
                    tracing::warn!(%refusal, omitted, "a request on the peer URL was refused");
                }
                refused(refusal).into_http()
            }
        }
    }

    fn admit_candidate(
        &self,
        candidate: u64,
        asked: &VoteRequest<TypeConfig>,
    ) -> Result<(), Status> {
        check_vote(&asked.vote, candidate)?;
        if self.0.parts.demise.is_barred(candidate) {
            return Err(Status::failed_precondition("the candidate accepts no connections"));
        }
        self.0.parts.rollbacks.admit_candidate(asked.last_log_id)
    }
}

/// Adds the bytes of messages that pass to `bytes`.
fn counted(bytes: IntCounter) -> impl FnMut(Frame<Bytes>) -> Frame<Bytes> {
    move |frame| {
        bytes.inc_by(frame.data_ref().map_or(0, Bytes::len) as u64);
        frame
    }
}

fn refused(refusal: Refusal) -> Status {
    match refusal {
        Refusal::OtherCluster => EtcdError::ClusterIdMismatch.into(),
        other => Status::failed_precondition(other.to_string()),
    }
}

/// Whether there is a member with this id, as far as is known here.
fn is_member(raft: &Raft, id: u64) -> bool {
    let metrics = raft.metrics();
    let seen = metrics.borrow_watched();
    seen.membership_config.membership().get_node(&id).is_some()
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft has stopped: {error}"))
}

impl From<Malformed> for Status {
    fn from(error: Malformed) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

fn sender<T>(request: &Request<T>) -> Result<u64, Status> {
    let sender = request.extensions().get::<Sender>();
    sender.map(|sender| sender.0).ok_or_else(|| Status::internal("the sender was not checked"))
}

#[tonic::async_trait]
impl Peer for PeerPort {
    type AppendStream = Pin<Box<dyn Stream<Item = Result<pb::AppendResponse, Status>> + Send>>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let leader = sender(&request)?;
        let incoming = Entries {
            leader,
            contact: self.0.parts.contact.clone(),
            metrics: Arc::clone(&self.0.parts.metrics),
            log: self.0.parts.log.clone(),
            fatal: self.0.parts.fatal.clone(),
            open: self.0.parts.streams.open(leader),
        };
        let stop = self.0.parts.stop.clone();
        let requests = request.into_inner().take_until(async move { stop.wait().await });
        Ok(Response::new(Box::pin(incoming.take(&self.0.raft, requests))))
    }

    async fn heartbeat(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendResponse>, Status> {
        let leader = sender(&request)?;
        let beat = wire::to_append(request.into_inner())?;
        check_vote(&beat.vote, leader)?;
        if !beat.entries.is_empty() {
            return Err(Malformed("a heartbeat with entries").into());
        }
        let answer = self.0.raft.append_entries(beat).await.map_err(stopped)?;
        match &answer {
            Ok(_) => self.0.parts.contact.heard(leader),
            Err(AppendError::Conflict { log_id, .. }) => self.0.parts.rollbacks.lost(*log_id),
            Err(AppendError::HigherVote(_)) => {}
        }
        // The leader must not take it for part of a quorum that can commit.
        if answer.is_ok() && self.0.parts.node.condition.stall() == Some(Stall::Log) {
            return Err(Status::unavailable(Stall::Log.to_string()));
        }
        Ok(Response::new(wire::from_appended(&answer)))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let candidate = sender(&request)?;
        let asked = wire::to_vote_request(request.into_inner(), self.0.parts.log.vote()?)?;
        self.admit_candidate(candidate, &asked)?;
        let term = asked.vote.leader_id.term;
        let before = self.0.parts.log.last_before(term);
        let mut answer = self.0.raft.vote(asked).await.map_err(stopped)?;
        if answer.vote_granted {
            // What was before the vote in the log is as durable as the vote. What the new leader has
            // sent meanwhile, by the votes of others, may not be yet. Candidates of version 0.1.0
            // rely on this.
            let after = self.0.parts.log.last_before(term);
            answer.last_log_id = after.filter(|_| after == before);
        }
        Ok(Response::new(wire::from_vote_response(&answer)))
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let candidate = sender(&request)?;
        let asked = wire::to_vote_request(request.into_inner(), None)?;
        self.admit_candidate(candidate, &asked)?;
        let (term, rank) = (asked.vote.leader_id.term, (asked.last_log_id, candidate));
        // A damaged member asks so what it may have lost, which one that has lost some cannot tell.
        if term == 0 && !self.0.parts.rollbacks.is_whole(&self.0.parts.log) {
            return Err(Status::unavailable("this member is being repaired itself"));
        }
        let answer = self.0.raft.pre_vote(asked).await.map_err(stopped)?;
        if answer.vote_granted {
            let own = (answer.last_log_id, self.0.parts.node.identity.member_id);
            self.0.parts.precedence.granted(term, rank > own);
        }
        let mut response = Response::new(wire::from_vote_response(&answer));
        if !self.0.parts.node.condition.is_good_copy() {
            response.metadata_mut().insert(DAMAGED, 1.into());
        }
        Ok(response)
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let leader = sender(&request)?;
        let asked = wire::to_transfer(request.into_inner())?;
        check_vote(asked.from_leader(), leader)?;
        self.0.parts.precedence.transfer_begins(asked.from_leader().leader_id.term);
        let handle = || self.0.raft.handle_transfer_leader(asked.clone());
        let answer = match handle().await.map_err(stopped)? {
            // Raft waits one election timeout for the last entries, which may need two syncs.
            Err(TransferLeaderError::LogNotFlushed { .. }) => handle().await.map_err(stopped)?,
            answer => answer,
        };
        let refusal = answer.err().map(|error| error.to_string()).unwrap_or_default();
        Ok(Response::new(pb::TransferLeaderResponse { refusal }))
    }

    async fn greet(
        &self,
        _request: Request<pb::GreetRequest>,
    ) -> Result<Response<pb::GreetResponse>, Status> {
        Ok(Response::new(pb::GreetResponse {}))
    }

    async fn gone(
        &self,
        request: Request<pb::GoneRequest>,
    ) -> Result<Response<pb::GoneResponse>, Status> {
        let leader = wire::to_vote(request.into_inner().leader)?;
        Ok(Response::new(self.0.parts.demise.answer(&leader).await))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        let leader = sender(&request)?;
        let Ok(_receiving) = self.0.receiving.try_acquire() else {
            return Err(Status::resource_exhausted("another snapshot is being received"));
        };
        let mut parts = request.into_inner();
        let Some(Part::Head(head)) = next_part(&mut parts).await? else {
            return Err(Malformed("a snapshot without a head").into());
        };
        let vote = wire::to_vote(head.vote)?;
        check_vote(&vote, leader)?;
        let meta: SnapshotMeta =
            decode(&head.meta).map_err(|_| Malformed("a snapshot's head that cannot be read"))?;
        let term = meta.last_log_id.map_or(0, |id| id.leader_id.term);
        if !vote.committed || term > vote.leader_id.term {
            return Err(Malformed("a snapshot that its sender cannot have").into());
        }
        let current = self.0.raft.metrics().borrow_watched().vote;
        if current > vote {
            let vote = Some(wire::from_vote(&current));
            return Ok(Response::new(pb::SnapshotResponse { vote }));
        }
        tracing::info!(from = %format_args!("{leader:x}"), %meta, "receiving a snapshot");
        let receiving = self.0.parts.metrics.peers.receiving_snapshot(leader);
        let incoming = Incoming::begin(self.0.parts.applier.home().clone());
        let mut going_on = true;
        while going_on {
            match next_part(&mut parts).await? {
                Some(Part::Data(part)) => {
                    self.0.parts.contact.heard(leader);
                    going_on = incoming.take(part).await;
                }
                Some(Part::Head(_)) => return Err(Malformed("a second head").into()),
                None => break,
            }
        }
        let snapshot = incoming.end().await.map_err(|error| {
            tracing::warn!(%error, "rejected a received snapshot");
            Status::data_loss(error.to_string())
        })?;
        let installed = self.0.raft.install_full_snapshot(vote, Snapshot { meta, snapshot });
        let vote = Some(wire::from_vote(&installed.await.map_err(stopped)?.vote));
        receiving.installed();
        tracing::info!("the snapshot is installed");
        Ok(Response::new(pb::SnapshotResponse { vote }))
    }

    type ProposeStream = Pin<Box<dyn Stream<Item = Result<pb::ProposeResponse, Status>> + Send>>;

    async fn propose(
        &self,
        request: Request<Streaming<pb::ProposeRequest>>,
    ) -> Result<Response<Self::ProposeStream>, Status> {
        let member = sender(&request)?;
        let raft = self.0.raft.clone();
        let requests = request.into_inner().map(move |request| {
            let known = is_member(&raft, member);
            if known { request } else { Err(refused(Refusal::NotAMember)) }
        });
        let stop = self.0.parts.stop.clone();
        let answers = self.0.taker.clone().take(member, requests);
        Ok(Response::new(Box::pin(answers.take_until(async move { stop.wait().await }))))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        let reader = sender(&request)?;
        let confirmed = self.0.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let read = confirmed.map_err(|error| Status::unavailable(error.to_string()))?;
        let index = read.read_log_id().index();
        self.0.parts.awaited.reads(reader, index);
        Ok(Response::new(pb::ReadIndexResponse { index }))
    }

    async fn lease_renew(
        &self,
        request: Request<pb::LeaseRenewRequest>,
    ) -> Result<Response<pb::LeaseRenewResponse>, Status> {
        let ttls = self.0.parts.lessor.renew(&[request.into_inner().id]).await?;
        Ok(Response::new(pb::LeaseRenewResponse { ttl: ttls[0] }))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<etcd::LeaseTimeToLiveRequest>,
    ) -> Result<Response<etcd::LeaseTimeToLiveResponse>, Status> {
        match self.0.parts.lessor.time_to_live(&request.into_inner()).await {
            Ok(response) => Ok(Response::new(response)),
            Err(error) => Err(error.into()),
        }
    }

    async fn digest(
        &self,
        request: Request<pb::DigestRequest>,
    ) -> Result<Response<pb::DigestResponse>, Status> {
        let machine = self.0.parts.node.machine.read();
        let (applied, index) = (machine.applied_index(), request.get_ref().index);
        Ok(Response::new(pb::DigestResponse { applied, digest: machine.digest_at(index) }))
    }

    type FetchStateStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotPart, Status>> + Send>>;

    async fn fetch_state(
        &self,
        request: Request<pb::FetchStateRequest>,
    ) -> Result<Response<Self::FetchStateStream>, Status> {
        let member = sender(&request)?;
        if self.0.parts.integrity.is_corrupt() {
            return Err(EtcdError::Corrupt.into());
        }
        let Ok(sending) = Arc::clone(&self.0.sending).try_acquire_owned() else {
            return Err(Status::resource_exhausted("another state is being sent"));
        };
        tracing::warn!(to = %format_args!("{member:x}"), "sending the state");
        let (_, checkpoint) = self.0.parts.applier.checkpoint().await.map_err(stopped)?;
        let condition = self.0.parts.node.condition.clone();
        let parts = snapshot::parts(pb::SnapshotHead::default(), checkpoint, condition);
        let stop = self.0.parts.stop.clone();
        let parts = ReceiverStream::new(parts).map(move |part| {
            let _sending = &sending;
            Ok(part)
        });
        Ok(Response::new(Box::pin(parts.take_until(async move { stop.wait().await }))))
    }
}

async fn next_part(parts: &mut Streaming<pb::SnapshotPart>) -> Result<Option<Part>, Status> {
    match tokio::time::timeout(PART_TIMEOUT, parts.message()).await {
        Ok(Ok(Some(message))) => Ok(Some(message.part.ok_or(Malformed("an empty part"))?)),
        Ok(Ok(None)) => Ok(None),
        Ok(Err(status)) => Err(status),
        Err(_elapsed) => Err(Status::deadline_exceeded("the next part did not come in time")),
    }
}
