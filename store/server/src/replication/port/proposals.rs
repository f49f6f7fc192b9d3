//! The batches that other members forward to the leader.

use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use kijabi_machine::Machine;
use kijabi_proto::command::Batch;
use kijabi_proto::peer as pb;
use prost::Message as _;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::limits::FORWARDED_BATCHES_MAX;
use crate::replication::consensus::{Awaited, Payload, Raft};
use crate::replication::peer::wire::Malformed;
use crate::replication::propose::{Submitted, submit_here};
use crate::status::EtcdError;

/// The leader's end. Cloning shares.
#[derive(Clone)]
pub(super) struct Taker {
    raft: Raft,
    awaited: Awaited,
    /// Batches of all other members that are on their way through the log.
    places: Arc<Semaphore>,
}

// === impl Taker ===

impl Taker {
    pub(super) fn new(raft: Raft, awaited: Awaited) -> Self {
        Self { raft, awaited, places: Arc::new(Semaphore::new(FORWARDED_BATCHES_MAX)) }
    }

    /// Puts what a member sends into the log, and says which of it is not there.
    pub(super) fn take(
        self,
        sender: u64,
        requests: impl Stream<Item = Result<pb::ProposeRequest, Status>> + Send + 'static,
    ) -> impl Stream<Item = Result<pb::ProposeResponse, Status>> + Send + 'static {
        let taking = requests.map(move |request| {
            let this = self.clone();
            async move {
                let request = request?;
                let number = request.number;
                let taken = this.submit(sender, request).await?;
                Ok((!taken).then_some(pb::ProposeResponse { refused: number }))
            }
        });
        let answers = taking.buffer_unordered(FORWARDED_BATCHES_MAX);
        answers.filter_map(|answer: Result<_, Status>| std::future::ready(answer.transpose()))
    }

    /// Whether a batch was put into the log.
    async fn submit(&self, sender: u64, request: pb::ProposeRequest) -> Result<bool, Status> {
        let proposed = self.awaited.proposed(sender);
        let pb::ProposeRequest { term, batch, .. } = request;
        // What cannot be read back would stop every member.
        if !Batch::decode(batch.clone()).is_ok_and(|batch| Machine::knows(&batch)) {
            return Err(Malformed("a batch that cannot be read").into());
        }
        let Ok(_place) = self.places.try_acquire() else { return Ok(false) };
        match submit_here(&self.raft, term, Payload(batch)).await {
            Submitted::Refused => Ok(false),
            Submitted::Appended(index) => {
                proposed.committed(index.unwrap_or_default());
                Ok(true)
            }
            Submitted::Unknown => Err(EtcdError::Stopped.into()),
        }
    }
}
