//! The follower's side of the AppendEntries stream.
//!
//! An accepted commit-only request may get no response, so there are fewer responses than requests.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use kijabi_proto::peer as pb;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::Mutex;
use tonic::Status;

use super::intake::Intake;
use crate::base::fatal::Fatal;
use crate::base::ids::MemberId;
use crate::replication::consensus::{LogStore, Raft, TypeConfig};
use crate::replication::peer::LeaderContact;
use crate::replication::peer::StreamGuard;
use crate::replication::peer::wire::{self, Malformed};
use crate::replication::types::Vote;
use crate::telemetry::metrics::Metrics;

/// Handles one leader's stream.
pub(super) struct AppendHandler {
    pub(super) leader: MemberId,
    pub(super) contact: LeaderContact,
    pub(super) metrics: Arc<Metrics>,
    pub(super) log: LogStore,
    pub(super) fatal: Fatal,
    /// Marks the stream as open for the failure detector.
    pub(super) stream_guard: StreamGuard,
}

/// For each request pending in Raft, whether to suppress its response. Bounded by Raft's input
/// queue.
type SilentFlags = Arc<Mutex<VecDeque<bool>>>;

// === impl AppendHandler ===

impl AppendHandler {
    /// Feeds requests to Raft. Stops at the first invalid one; the leader then sees missing
    /// responses.
    pub(super) fn serve(
        self,
        raft: &Raft,
        intake: Intake,
        messages: impl Stream<Item = Result<pb::AppendRequest, Status>> + Send + 'static,
    ) -> impl Stream<Item = Result<pb::AppendResponse, Status>> + Send + 'static {
        let (silent, metrics, leader) =
            (SilentFlags::default(), Arc::clone(&self.metrics), self.leader);
        let (silent_flags, log, fatal) =
            (Arc::clone(&silent), self.log.clone(), self.fatal.clone());
        let requests = messages.map(move |message| {
            let checked = message.map_err(|error| error.to_string()).and_then(|message| {
                let is_silent = message.silent && message.entries.is_empty();
                let request = decode_request(message, leader).map_err(|error| {
                    metrics.peers.malformed(leader);
                    error.to_string()
                })?;
                log.check_leader(&request).inspect_err(|reason| fatal.stop(reason.as_str()))?;
                Ok((request, is_silent))
            });
            checked.map_err(|error| tracing::debug!(%error, "a stream of entries ended")).ok()
        });
        let requests = requests.take_while(|request| std::future::ready(request.is_some()));
        let requests = intake.admit(requests.filter_map(std::future::ready));
        let requests = requests.map(move |(request, is_silent)| {
            silent_flags.lock().push_back(is_silent);
            request
        });
        raft.stream_append(Box::pin(requests)).filter_map(move |appended| {
            let silent = silent.lock().pop_front().unwrap_or(false);
            std::future::ready(self.respond(appended, silent).transpose())
        })
    }

    fn respond(
        &self,
        appended: Result<AppendResult<TypeConfig>, impl std::fmt::Display>,
        silent: bool,
    ) -> Result<Option<pb::AppendResponse>, Status> {
        let appended =
            appended.map_err(|error| Status::unavailable(format!("raft has stopped: {error}")))?;
        if appended.is_ok() {
            self.contact.record(self.leader);
        }
        // Hold the guard as long as the response stream lives.
        let _ = &self.stream_guard;
        Ok((!silent || appended.is_err()).then(|| wire::from_append_result(&appended)))
    }
}

fn decode_request(
    message: pb::AppendRequest,
    leader: MemberId,
) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let request = wire::to_append(message)?;
    check_vote(&request.vote, leader)?;
    Ok(request)
}

/// Rejects a vote that names a member other than the sender.
pub(super) fn check_vote(vote: &Vote, sender: MemberId) -> Result<(), Malformed> {
    if vote.leader_id.voted_for == sender {
        return Ok(());
    }
    Err(Malformed("a vote of another member"))
}
