//! The checks of a peer request, in their order: its headers, its history, its sender.

use http::HeaderMap;

use super::{PeerPort, is_member};
use crate::replication::peer::admit::{HISTORY, Refusal, admit};

impl PeerPort {
    /// Returns the sender.
    pub(super) async fn admit(&self, path: &str, headers: &HeaderMap) -> Result<u64, Refusal> {
        // What a leader says, and who wants to be one.
        let may_be_news = matches!(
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
        let sender = admit(headers, node.identity, may_be_news, |id| is_member(&self.0.raft, id))?;
        if !headers.contains_key(HISTORY) {
            self.0.parts.legacy.admit(node, sender, path).await?;
        }
        if may_be_news && !self.knows(sender).await {
            return Err(Refusal::NotAMember);
        }
        Ok(sender)
    }

    /// A member that is being repaired passes through old memberships, which say nothing of today.
    async fn knows(&self, sender: u64) -> bool {
        !self.0.parts.rollbacks.is_whole(&self.0.parts.log) || self.0.vouchers.know(sender).await
    }
}
