//! Forwards lease renewals to the leader, many in one call, and questions about a lease.

use std::time::Duration;

use http::uri::PathAndQuery;
use kijabi_proto::etcdserverpb as etcd;
use kijabi_proto::peer as pb;
use tonic::client::Grpc;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::client::{Link, PeerHeaders, call, with_timeout};

pub(crate) const PATH: &str = "/kijabi.peer.v1.Peer/LeaseRenewMany";
/// A header of a response with a lease's TTL: the lease can no longer be renewed.
pub(crate) const EXPIRED: &str = "x-kijabi-expired";

#[derive(Clone, prost::Message)]
pub(crate) struct RenewRequest {
    #[prost(int64, repeated, tag = "1")]
    pub(crate) ids: Vec<i64>,
}

#[derive(Clone, prost::Message)]
pub(crate) struct RenewResponse {
    /// In the order of the ids; 0 if there is no such lease.
    #[prost(int64, repeated, tag = "1")]
    pub(crate) ttls: Vec<i64>,
}

/// The client for one peer. Clones share state.
#[derive(Clone)]
pub(super) struct RenewClient {
    client: Grpc<InterceptedService<Channel, PeerHeaders>>,
}

impl RenewClient {
    pub(super) fn new(channel: Channel, headers: PeerHeaders) -> Self {
        Self { client: Grpc::new(InterceptedService::new(channel, headers)) }
    }

    async fn renew_many(&self, ids: &[i64]) -> Result<Response<RenewResponse>, Status> {
        let (mut client, request) = (self.client.clone(), RenewRequest { ids: ids.to_vec() });
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        client
            .unary(Request::new(request), PathAndQuery::from_static(PATH), ProstCodec::default())
            .await
    }
}

impl Link {
    async fn lease_renew(&self, id: i64, timeout: Duration) -> Result<i64, Status> {
        let mut client = self.control.clone();
        let request = with_timeout(pb::LeaseRenewRequest { id }, timeout);
        Ok(call(timeout, client.lease_renew(request)).await?.ttl)
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        request: etcd::LeaseTimeToLiveRequest,
        timeout: Duration,
    ) -> Result<etcd::LeaseTimeToLiveResponse, Status> {
        let mut client = self.control.clone();
        call(timeout, client.lease_time_to_live(with_timeout(request, timeout))).await
    }

    /// Whether the lease exists and has not expired.
    pub(crate) async fn is_lease_alive(&self, id: i64, timeout: Duration) -> Result<bool, Status> {
        let mut client = self.control.clone();
        let request = with_timeout(etcd::LeaseTimeToLiveRequest { id, keys: false }, timeout);
        let rpc = async {
            let response = client.lease_time_to_live(request).await?;
            let is_expired = response.metadata().contains_key(EXPIRED);
            Ok(response.map(|lease| lease.ttl >= 0 && !is_expired))
        };
        call(timeout, rpc).await
    }

    /// The TTL of each lease after its renewal; 0 if there is no such lease.
    pub(crate) async fn renew_leases(
        &self,
        ids: &[i64],
        timeout: Duration,
    ) -> Result<Vec<i64>, Status> {
        if let [id] = ids {
            return Ok(vec![self.lease_renew(*id, timeout).await?]);
        }
        let RenewResponse { ttls } = call(timeout, self.renewals.renew_many(ids)).await?;
        if ttls.len() != ids.len() {
            return Err(Status::internal("the leader did not answer for each lease"));
        }
        Ok(ttls)
    }
}
