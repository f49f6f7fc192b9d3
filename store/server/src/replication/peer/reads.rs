//! The standing stream that carries the messages of linearizable reads to one peer.

use std::sync::Arc;

use kijabi_proto::peer::peer_client::PeerClient;
use kijabi_proto::peer::{Confirmation, ReadRequest, ReadResponse};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::client::{Client, PeerHeaders};
use crate::base::identity::Identity;
use crate::base::ids::MemberId;
use crate::base::limits::UNANSWERED_READ_REQUESTS_MAX;
use crate::base::task_group::Spawner;

/// A request's round, and who waits for its response.
type Waiter = (u64, oneshot::Sender<ReadResponse>);

/// The client for one peer. Clones share state.
#[derive(Clone)]
pub(crate) struct ReadClient {
    client: Client,
    /// Raft's task group, which drives the stream.
    task_group: Spawner,
    stream: Arc<Mutex<Option<ReadStream>>>,
}

/// A stream that is open, or being opened. Responses come in the order of the requests.
struct ReadStream {
    last_round: u64,
    requests: mpsc::Sender<ReadRequest>,
    waiters: mpsc::Sender<Waiter>,
}

impl ReadClient {
    pub(super) fn new(client: Client, task_group: Spawner) -> Self {
        Self { client, task_group, stream: Arc::default() }
    }

    /// Asks the leader for a read index.
    pub(crate) async fn index(&self, confirmation: Option<Confirmation>) -> Option<u64> {
        self.send(ReadRequest { round: 0, wants_index: true, confirmation })?.await.ok()?.index
    }

    /// Asks a voter for its confirmation.
    pub(crate) async fn confirmation(&self) -> Option<Confirmation> {
        self.send(ReadRequest::default())?.await.ok()?.confirmation
    }

    /// `None` if the stream is full of unanswered requests. The receiver waits for as long as the
    /// connection lives.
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
        let client = self.client.clone();
        self.task_group.spawn(async move {
            if let Err(status) = drive(client, outgoing, &mut pending).await {
                tracing::debug!(%status, "a stream of reads ended");
            }
        });
        ReadStream { last_round: 0, requests, waiters }
    }
}

/// Whether the member `target` lacks this call. It gets an empty stream.
pub(crate) async fn is_unimplemented(channel: Channel, own: Identity, target: MemberId) -> bool {
    let mut client = PeerClient::with_interceptor(channel, PeerHeaders::new(own, target));
    client
        .reads(futures::stream::empty::<ReadRequest>())
        .await
        .is_err_and(|it| it.code() == Code::Unimplemented)
}

/// Hands each response to its waiter, until the stream ends.
async fn drive(
    mut client: Client,
    requests: mpsc::Receiver<ReadRequest>,
    waiters: &mut mpsc::Receiver<Waiter>,
) -> Result<(), Status> {
    let mut responses = client.reads(ReceiverStream::new(requests)).await?.into_inner();
    while let Some(response) = responses.message().await? {
        // READ-1: the response to an earlier request says nothing about a later read.
        let waiter = waiters.try_recv().ok().filter(|(round, _)| *round == response.round);
        let (_, waiter) = waiter.ok_or_else(|| Status::internal("a response out of turn"))?;
        let _ = waiter.send(response);
    }
    Ok(())
}
