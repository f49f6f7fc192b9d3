//! Admission of a peer request: checks its headers, then its history, then its sender.

use http::HeaderMap;

use super::{PeerService, is_member};
use crate::base::history_id::HistoryId;
use crate::base::ids::MemberId;
use crate::replication::peer::admit::{
    CLUSTER_ID, HISTORY, PeerRejection, SENDER, TARGET, TARGET_NAME, admit, parse_history, parse_id,
};
use crate::replication::peer::client::DISK_FULL;

/// A refused request whose sender counts this member as part of another membership or history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) sender: MemberId,
    pub(crate) cluster_id: u64,
    pub(crate) target: MemberId,
    /// The digest of the target's name, if the sender gave one.
    pub(crate) target_name: Option<u64>,
    pub(crate) history: Option<HistoryId>,
    /// Whether only a leader sends such a request.
    pub(crate) is_from_leader: bool,
}

impl Claim {
    pub(super) fn of<B>(request: &http::Request<B>) -> Option<Self> {
        let is_from_leader = match request.uri().path().strip_prefix("/kijabi.peer.v1.Peer/")? {
            "Append" | "Heartbeat" | "Snapshot" => true,
            "Greet" | "Vote" | "PreVote" => false,
            _ => return None,
        };
        let headers = request.headers();
        Some(Self {
            sender: MemberId(parse_id(headers, SENDER)?),
            cluster_id: parse_id(headers, CLUSTER_ID)?,
            target: MemberId(parse_id(headers, TARGET)?),
            target_name: parse_id(headers, TARGET_NAME),
            history: parse_history(headers),
            is_from_leader,
        })
    }
}

/// Senders do not name their release, but every request has a history since 0.3.0, and every
/// heartbeat a word on disk space since 0.5.0. `kijabi status` asks `Gone` without a history.
fn is_older_release(path: &str, headers: &HeaderMap) -> bool {
    match path {
        "/kijabi.peer.v1.Peer/Gone" => false,
        "/kijabi.peer.v1.Peer/Heartbeat" => !headers.contains_key(DISK_FULL),
        _ => !headers.contains_key(HISTORY),
    }
}

impl PeerService {
    /// Returns the sender.
    pub(super) async fn admit(
        &self,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<MemberId, PeerRejection> {
        // RPCs of leaders and candidates, which may be newer than the local membership.
        let allow_unknown = matches!(
            path,
            "/kijabi.peer.v1.Peer/Append"
                | "/kijabi.peer.v1.Peer/Heartbeat"
                | "/kijabi.peer.v1.Peer/Snapshot"
                | "/kijabi.peer.v1.Peer/Greet"
                | "/kijabi.peer.v1.Peer/Vote"
                | "/kijabi.peer.v1.Peer/PreVote"
                | "/kijabi.peer.v1.Peer/TransferLeader"
                | "/kijabi.peer.v1.Peer/Gone"
        );
        let node = &self.0.parts.node;
        let sender =
            admit(headers, node.identity(), allow_unknown, |id| is_member(&self.0.raft, id))?;
        if is_older_release(path, headers) {
            return Err(PeerRejection::OlderRelease);
        }
        if allow_unknown && !self.may_be_member(sender).await {
            return Err(PeerRejection::NotAMember);
        }
        Ok(sender)
    }

    /// A member under repair replays old memberships, so it cannot judge the sender.
    async fn may_be_member(&self, sender: MemberId) -> bool {
        !self.0.parts.rollbacks.is_log_complete(&self.0.parts.log)
            || self.0.unknown_senders.is_member(sender).await
    }
}
