//! Checks the history of senders of earlier versions, whose requests do not name it.
//!
//! Such a sender is a member during a rolling upgrade or after a downgrade, or else a machine that
//! was off since an earlier takeover. Its peer port tells which.

use futures::{StreamExt as _, future};

use crate::base::ids::MemberId;
use crate::replication::consensus::MembershipView;
use crate::replication::node::Node;
use crate::replication::peer::admit::PeerRejection;
use crate::replication::peer::connect::Dial;
use crate::replication::peer::report::{self, MemberReport};

#[derive(Clone)]
pub(crate) struct LegacySenders {
    /// A dialer without the history fence.
    pub(crate) dial: Dial,
    /// The others in `--initial-cluster`, for a member that has no membership yet.
    pub(crate) configured: Vec<String>,
}

impl LegacySenders {
    pub(super) async fn admit(
        &self,
        node: &Node,
        sender: MemberId,
        path: &str,
    ) -> Result<(), PeerRejection> {
        let local = node.identity().history;
        // A connection to the sender has passed the fence. `kijabi status` asks `Gone` in the name
        // of any member, and changes nothing.
        if !local.is_taken_over()
            || node.router.activity().active_since(sender).is_some()
            || path.ends_with("/Gone")
        {
            return Ok(());
        }
        let peer_urls = MembershipView::current(node.router.raft())
            .peers
            .remove(&sender)
            .map(|it| it.peer_urls);
        let urls = peer_urls.as_ref().unwrap_or(&self.configured);
        let requests = report::fetch_all(&self.dial, urls, 3 * node.election_timeout);
        let reports: Vec<MemberReport> = requests.filter_map(future::ready).collect().await;
        if reports.iter().any(|it| local.is_unrelated(it.history())) {
            return Err(PeerRejection::HistoryMismatch);
        }
        // A damaged member does not listen while it asks the others, by pre-votes, what they have.
        if peer_urls.is_some() && reports.is_empty() && !path.ends_with("/PreVote") {
            return Err(PeerRejection::UnknownHistory);
        }
        Ok(())
    }
}
