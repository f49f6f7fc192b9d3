//! The standing stream that carries the messages of linearizable reads to one peer.
//!
//! The call is defined here, because a new method would change the published trait of the service.
//! An older member answers it with `Unimplemented`.

use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use kijabi_common::clock::{self, Instant};
use kijabi_proto::peer as pb;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::client::PeerHeaders;
use crate::base::limits::UNANSWERED_READ_REQUESTS_MAX;
use crate::base::task_group::Spawner;

pub(crate) const PATH: &str = "/kijabi.peer.v1.Peer/Reads";
/// How long a member that lacks the call is not tried again. It may be upgraded meanwhile.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(5);

/// A member's term and the end of its log, by which it confirms the leader of that term.
#[derive(Clone, Copy, prost::Message)]
pub(crate) struct Confirmation {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) last: Option<pb::LogId>,
}

#[derive(Clone, Copy, prost::Message)]
pub(crate) struct ReadRequest {
    /// Names it on this stream.
    #[prost(uint64, tag = "1")]
    pub(crate) round: u64,
    /// A follower asks for a read index; a leader asks for a confirmation.
    #[prost(bool, tag = "2")]
    pub(crate) wants_index: bool,
    /// The follower's own, unless it must not be counted.
    #[prost(message, optional, tag = "3")]
    pub(crate) confirmation: Option<Confirmation>,
}

/// Has neither an index nor a confirmation if the member cannot give what was asked for.
#[derive(Clone, Copy, prost::Message)]
pub(crate) struct ReadResponse {
    #[prost(uint64, tag = "1")]
    pub(crate) round: u64,
    #[prost(uint64, optional, tag = "2")]
    pub(crate) index: Option<u64>,
    #[prost(message, optional, tag = "3")]
    pub(crate) confirmation: Option<Confirmation>,
}

/// Why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadFailure {
    /// The member is of an earlier version.
    Unsupported,
    /// The stream has closed, or is full of unanswered requests.
    Unavailable,
}

type Client = Grpc<InterceptedService<Channel, PeerHeaders>>;
/// A request's round, and who waits for its response.
type Waiter = (u64, oneshot::Sender<ReadResponse>);

/// The client for one peer. Clones share state.
#[derive(Clone)]
pub(crate) struct ReadClient {
    client: Client,
    /// Raft's task group, which drives the stream.
    task_group: Spawner,
    stream: Arc<Mutex<Option<ReadStream>>>,
    /// When the member last refused the call as unknown.
    unsupported_at: Arc<Mutex<Option<Instant>>>,
}

/// A stream that is open, or being opened. Responses come in the order of the requests.
struct ReadStream {
    last_round: u64,
    requests: mpsc::Sender<ReadRequest>,
    waiters: mpsc::Sender<Waiter>,
}

impl ReadClient {
    pub(super) fn new(channel: Channel, headers: PeerHeaders, task_group: Spawner) -> Self {
        let client = Grpc::new(InterceptedService::new(channel, headers));
        Self { client, task_group, stream: Arc::default(), unsupported_at: Arc::default() }
    }

    /// Asks the leader for a read index.
    pub(crate) async fn index(
        &self,
        confirmation: Option<Confirmation>,
    ) -> Result<Option<u64>, ReadFailure> {
        Ok(self.call(ReadRequest { round: 0, wants_index: true, confirmation }).await?.index)
    }

    /// Asks a voter for its confirmation.
    pub(crate) async fn confirmation(&self) -> Option<Confirmation> {
        self.call(ReadRequest::default()).await.ok()?.confirmation
    }

    /// Waits for as long as the connection lives.
    async fn call(&self, request: ReadRequest) -> Result<ReadResponse, ReadFailure> {
        if self.is_unsupported() {
            return Err(ReadFailure::Unsupported);
        }
        let response = self.send(request).ok_or(ReadFailure::Unavailable)?;
        response.await.map_err(|_closed| {
            if self.is_unsupported() { ReadFailure::Unsupported } else { ReadFailure::Unavailable }
        })
    }

    fn is_unsupported(&self) -> bool {
        self.unsupported_at.lock().is_some_and(|at| at.elapsed() < UNSUPPORTED_FOR)
    }

    fn send(&self, request: ReadRequest) -> Option<oneshot::Receiver<ReadResponse>> {
        let mut stream = self.stream.lock();
        stream.take_if(|it| it.requests.is_closed() || it.waiters.is_closed());
        let stream = stream.get_or_insert_with(|| self.open_stream());
        let slots = (stream.waiters.try_reserve().ok()?, stream.requests.try_reserve().ok()?);
        let (round, (waiter, response)) = (stream.last_round + 1, oneshot::channel());
        slots.0.send((round, waiter));
        slots.1.send(ReadRequest { round, ..request });
        stream.last_round = round;
        Some(response)
    }

    fn open_stream(&self) -> ReadStream {
        let (requests, outgoing) = mpsc::channel(UNANSWERED_READ_REQUESTS_MAX);
        let (waiters, mut pending) = mpsc::channel(UNANSWERED_READ_REQUESTS_MAX);
        let (client, unsupported_at) = (self.client.clone(), Arc::clone(&self.unsupported_at));
        self.task_group.spawn(async move {
            match drive(client, outgoing, &mut pending).await {
                Ok(()) => {}
                Err(status) if status.code() == Code::Unimplemented => {
                    *unsupported_at.lock() = Some(clock::now());
                }
                Err(status) => tracing::debug!(%status, "a stream of reads ended"),
            }
        });
        ReadStream { last_round: 0, requests, waiters }
    }
}

/// Hands each response to its waiter, until the stream ends.
async fn drive(
    mut client: Client,
    requests: mpsc::Receiver<ReadRequest>,
    waiters: &mut mpsc::Receiver<Waiter>,
) -> Result<(), Status> {
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let (requests, path) =
        (Request::new(ReceiverStream::new(requests)), PathAndQuery::from_static(PATH));
    let codec = ProstCodec::<ReadRequest, ReadResponse>::default();
    let mut responses = client.streaming(requests, path, codec).await?.into_inner();
    while let Some(response) = responses.message().await? {
        // READ-1: the response to an earlier request says nothing about a later read.
        let waiter = waiters.try_recv().ok().filter(|(round, _)| *round == response.round);
        let (_, waiter) = waiter.ok_or_else(|| Status::internal("a response out of turn"))?;
        let _ = waiter.send(response);
    }
    Ok(())
}
