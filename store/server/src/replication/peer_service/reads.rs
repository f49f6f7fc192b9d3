//! Answers the messages of linearizable reads: a follower's for a read index, and a leader's for a
//! confirmation.

use kijabi_proto::peer::{ReadRequest, ReadResponse};
use tonic::Status;

use super::{PeerService, is_member, rejection_status};
use crate::base::ids::MemberId;
use crate::replication::peer::admit::PeerRejection;

impl PeerService {
    pub(super) async fn answer_read(
        self,
        sender: MemberId,
        request: Result<ReadRequest, Status>,
    ) -> Result<ReadResponse, Status> {
        let ReadRequest { round, wants_index, confirmation } = request?;
        if !is_member(&self.0.raft, sender) {
            return Err(rejection_status(PeerRejection::NotAMember));
        }
        let mut response = ReadResponse { round, index: None, confirmation: None };
        if wants_index {
            let parts = &self.0.parts;
            let index = parts.read_quorum.read_index(confirmation.map(|it| (sender, it))).await?;
            response.index = index.inspect(|index| parts.commit_waiters.track_read(sender, *index));
        } else {
            response.confirmation = self.0.parts.read_quorum.confirmation();
        }
        Ok(response)
    }
}
