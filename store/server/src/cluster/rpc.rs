//! Client and server of `proto/kijabi/membership.proto` on the peer URLs: listing members and
//! forwarding changes.
//!
//! The caller need not be a member: joining and removed members get a response too.

use std::sync::Arc;
use std::time::Duration;

use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use kijabi_proto::command::members_change::Change as WireChange;
use kijabi_proto::command::membership_client::MembershipClient;
use kijabi_proto::command::membership_server::{Membership, MembershipServer};
use kijabi_proto::{EtcdError, command as wire, etcdserverpb as pb};
use parking_lot::RwLock;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tower::Service as _;

use super::{Attempt, Change, ChangeResult, Cluster, peer_urls};
use crate::base::history_id::HistoryId;
use crate::base::ids::MemberId;
use crate::replication::peer::admit::{HISTORY, PeerRejection, check_version, parse_history};
use crate::replication::peer::client::{call, history_header, never_sent, with_version};
use crate::replication::peer::connect::{Dial, PeerTimeouts, channel};
use crate::replication::peer::report;

/// With this header, the list of members is a linearizable read.
const LINEARIZABLE: &str = "x-kijabi-linearizable";

/// A membership client that addresses peers by URL. Clones share state.
#[derive(Clone)]
pub(crate) struct MembershipRpc {
    cluster_id: u64,
    history: HistoryId,
    dial: Dial,
    timeouts: PeerTimeouts,
}

// === impl MembershipRpc ===

impl MembershipRpc {
    /// `cluster_id` is 0 for a member that does not know it yet.
    pub(crate) fn new(cluster_id: u64, dial: Dial, timeouts: PeerTimeouts) -> Self {
        Self { cluster_id, history: HistoryId::default(), dial, timeouts }
    }

    /// Peers of an unrelated history refuse its [`MembershipRpc::members`]: their removals are
    /// another cluster's.
    pub(crate) fn within(&self, history: HistoryId) -> Self {
        Self { history, ..self.clone() }
    }

    // These RPCs are rare, so each gets its own connection.
    pub(crate) fn channel(&self, urls: &[String]) -> Channel {
        channel(Arc::new(RwLock::new(urls.to_vec())), self.dial.clone(), self.timeouts, None)
    }

    pub(super) fn client(&self, urls: &[String]) -> MembershipClient<Channel> {
        MembershipClient::new(self.channel(urls))
    }

    /// The member list as the peer at `urls` knows it. `sender` is the caller's id, or 0.
    pub(crate) async fn members(
        &self,
        urls: &[String],
        sender: MemberId,
        timeout: Duration,
    ) -> Result<wire::MembersResponse, Status> {
        let mut request = with_version(Request::new(wire::MembersRequest { member_id: sender.0 }));
        request.metadata_mut().insert(HISTORY, history_header(self.history));
        call(timeout, self.client(urls).members(request)).await
    }

    /// A linearizable member list, for which the peer at `urls` needs a quorum.
    pub(crate) async fn current_members(
        &self,
        urls: &[String],
        timeout: Duration,
    ) -> Result<wire::MembersResponse, Status> {
        let mut request = with_version(Request::new(wire::MembersRequest::default()));
        request.metadata_mut().insert(LINEARIZABLE, 1.into());
        call(timeout, self.client(urls).members(request)).await
    }

    /// The history that the member `id` joins.
    pub(super) async fn history(&self, urls: &[String], id: MemberId) -> Result<HistoryId, String> {
        report::joined_history(&self.dial, urls, id).await.ok_or_else(|| {
            format!(
                "the members at {} have different histories: stop the one that has missed a \
                 founding, a takeover or a restore, and start this one again",
                urls.join(",")
            )
        })
    }

    /// Forwards a change to the leader.
    pub(crate) async fn change(
        &self,
        mut client: MembershipClient<Channel>,
        change: &Change,
        timeout: Duration,
    ) -> Attempt {
        let cluster_id = self.cluster_id;
        let request = wire::MembersChange { cluster_id, change: Some(encode(change)) };
        let mut request = with_version(Request::new(request));
        request.set_timeout(timeout);
        match tokio::time::timeout(timeout, client.change(request)).await {
            Ok(Ok(response)) => {
                let wire::MembersChanged { members, added, index } = response.into_inner();
                let members = members.into_iter().map(from_wire).collect();
                Attempt::Done(ChangeResult { members, added: MemberId(added), index })
            }
            Ok(Err(status)) if status.message() == EtcdError::NotLeader.text() => Attempt::NoLeader,
            Ok(Err(status)) if never_sent(&status) => Attempt::NoLeader,
            // A transport error: the change may have been applied.
            Ok(Err(status)) if !status.message().starts_with("etcdserver: ") => {
                tracing::warn!(%status, "no response from the leader to a membership change");
                Attempt::Failed(EtcdError::TimeoutDueToConnectionLost.into())
            }
            Ok(Err(status)) => Attempt::Failed(status),
            Err(_elapsed) => Attempt::Failed(EtcdError::Timeout.into()),
        }
    }
}

/// A member as clients see it.
pub(crate) fn to_wire(member: wire::MemberAttributes) -> pb::Member {
    pb::Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }
}

/// A member as a row of the members table.
fn from_wire(member: pb::Member) -> wire::MemberAttributes {
    wire::MemberAttributes {
        id: member.id,
        name: member.name,
        client_urls: member.client_ur_ls,
        peer_urls: member.peer_ur_ls,
        is_learner: member.is_learner,
    }
}

fn encode(change: &Change) -> WireChange {
    match change.clone() {
        Change::Add { peer_urls, is_learner } => {
            WireChange::Add(pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner })
        }
        Change::Remove { id } => WireChange::Remove(pb::MemberRemoveRequest { id: id.0 }),
        Change::Update { id, peer_urls } => {
            WireChange::Update(pb::MemberUpdateRequest { id: id.0, peer_ur_ls: peer_urls })
        }
        Change::Promote { id } => WireChange::Promote(pb::MemberPromoteRequest { id: id.0 }),
    }
}

fn decode(change: WireChange) -> Result<Change, EtcdError> {
    Ok(match change {
        WireChange::Add(add) => {
            Change::Add { peer_urls: peer_urls(&add.peer_ur_ls)?, is_learner: add.is_learner }
        }
        WireChange::Remove(remove) => Change::Remove { id: MemberId(remove.id) },
        WireChange::Update(update) => {
            Change::Update { id: MemberId(update.id), peer_urls: peer_urls(&update.peer_ur_ls)? }
        }
        WireChange::Promote(promote) => Change::Promote { id: MemberId(promote.id) },
    })
}

/// The membership service on the peer URLs. Clones share state.
#[derive(Clone)]
pub(crate) struct MembershipService(Cluster);

// === impl MembershipService ===

impl MembershipService {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self(cluster)
    }

    /// Whether a request is for [`MembershipService::handle`].
    pub(crate) fn handles<B>(request: &HttpRequest<B>) -> bool {
        request.uri().path().starts_with("/kijabi.store.v1.Membership/")
    }

    /// Handles a gRPC request.
    pub(crate) async fn handle(
        &self,
        request: HttpRequest<Incoming>,
    ) -> HttpResponse<tonic::body::Body> {
        let local = self.0.store().node().identity().history;
        let checked = match parse_history(request.headers()) {
            Some(remote) if local.is_unrelated(remote) => Err(PeerRejection::HistoryMismatch),
            _ => check_version(request.headers()),
        };
        if let Err(rejection) = checked {
            return Status::failed_precondition(rejection.to_string()).into_http();
        }
        let response = MembershipServer::new(self.clone()).call(request).await;
        response.unwrap_or_else(|never| match never {})
    }
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn members(
        &self,
        request: Request<wire::MembersRequest>,
    ) -> Result<Response<wire::MembersResponse>, Status> {
        let store = self.0.store();
        let view = store.view(request.metadata().contains_key(LINEARIZABLE)).await?;
        let sender = request.get_ref().member_id;
        let machine = view.read();
        let members = machine.members().into_iter().map(to_wire).collect();
        let removed = machine.is_member_removed(sender);
        let cluster_id = store.node().cluster_id;
        Ok(Response::new(wire::MembersResponse { cluster_id, members, removed }))
    }

    async fn change(
        &self,
        request: Request<wire::MembersChange>,
    ) -> Result<Response<wire::MembersChanged>, Status> {
        let wire::MembersChange { cluster_id, change } = request.into_inner();
        if cluster_id != self.0.store().node().cluster_id {
            return Err(EtcdError::ClusterIdMismatch.into());
        }
        let Some(change) = change else {
            return Err(Status::new(Code::Unimplemented, "unknown membership change"));
        };
        let ChangeResult { members, added, index } =
            self.0.change_as_leader(&decode(change)?).await?;
        let members = members.into_iter().map(to_wire).collect();
        Ok(Response::new(wire::MembersChanged { members, added: added.0, index }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_round_trip() {
        let urls = vec!["http://a:1".to_owned()];
        for change in [
            Change::Add { peer_urls: urls.clone(), is_learner: true },
            Change::Remove { id: MemberId(7) },
            Change::Update { id: MemberId(7), peer_urls: urls },
            Change::Promote { id: MemberId(7) },
        ] {
            assert_eq!(decode(encode(&change)).unwrap(), change);
        }
        let invalid = pb::MemberAddRequest { peer_ur_ls: vec!["x".into()], is_learner: false };
        assert_eq!(decode(WireChange::Add(invalid)).unwrap_err(), EtcdError::MemberBadUrls);
    }
}
