//! Lists and changes a store's members.

use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::cluster_client::ClusterClient;

use crate::connection::Connection;
use crate::error::Error;
use crate::transport::Transport;

impl Connection {
    pub(crate) fn cluster(&self) -> ClusterClient<Transport> {
        ClusterClient::new(self.channel())
    }

    /// Unless `linearizable`, this is the member's own view and needs no quorum.
    pub async fn member_list(&self, linearizable: bool) -> Result<pb::MemberListResponse, Error> {
        self.call(self.cluster().member_list(pb::MemberListRequest { linearizable })).await
    }

    /// The current members, which needs a quorum.
    pub async fn members(&self) -> Result<Vec<pb::Member>, Error> {
        Ok(self.member_list(true).await?.members)
    }

    /// The id of the member that answers.
    pub async fn member_id(&self) -> Result<u64, Error> {
        Ok(self.status().await?.header.unwrap_or_default().member_id)
    }

    /// The id of its cluster.
    pub async fn cluster_id(&self) -> Result<u64, Error> {
        Ok(self.status().await?.header.unwrap_or_default().cluster_id)
    }

    /// Adds a member.
    pub async fn add(
        &self,
        peer_ur_ls: Vec<String>,
        is_learner: bool,
    ) -> Result<pb::MemberAddResponse, Error> {
        self.call(self.cluster().member_add(pb::MemberAddRequest { peer_ur_ls, is_learner })).await
    }

    /// Removes a member.
    pub async fn remove(&self, id: u64) -> Result<pb::MemberRemoveResponse, Error> {
        self.call(self.cluster().member_remove(pb::MemberRemoveRequest { id })).await
    }

    /// Makes a learner a voter.
    pub async fn promote(&self, id: u64) -> Result<pb::MemberPromoteResponse, Error> {
        self.call(self.cluster().member_promote(pb::MemberPromoteRequest { id })).await
    }

    /// Gives a member other peer URLs.
    pub async fn update(
        &self,
        id: u64,
        peer_ur_ls: Vec<String>,
    ) -> Result<pb::MemberUpdateResponse, Error> {
        self.call(self.cluster().member_update(pb::MemberUpdateRequest { id, peer_ur_ls })).await
    }

    /// The member that answers must be the leader.
    pub async fn move_leader(&self, target_id: u64) -> Result<(), Error> {
        let request = pb::MoveLeaderRequest { target_id };
        self.call(self.maintenance().move_leader(request)).await.map(drop)
    }
}

/// Formats `--initial-cluster`. `name` is for the added member, which has not published its own yet.
pub fn initial_cluster(name: &str, added: u64, members: &[pb::Member]) -> String {
    let pairs = members.iter().flat_map(|member| {
        let name = if member.id == added { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    pairs.collect::<Vec<_>>().join(",")
}
