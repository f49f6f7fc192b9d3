//! Forwards lease renewals to the leader, many in one call, and questions about a lease.
//!
//! The batched call is defined here, because a new method would change the published trait of the
//! service. An older leader answers it with `Unimplemented`, and is asked for each lease by itself.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use http::uri::PathAndQuery;
use kijabi_proto::etcdserverpb as etcd;
use kijabi_proto::peer as pb;
use tokio::sync::Semaphore;
use tonic::client::Grpc;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use super::client::{Link, PeerHeaders, call, with_timeout};
use crate::base::limits::H2_PENDING_RESETS_MAX;

pub(crate) const PATH: &str = "/kijabi.peer.v1.Peer/LeaseRenewMany";
/// A header of a response with a lease's TTL: the lease can no longer be renewed.
pub(crate) const EXPIRED: &str = "x-kijabi-expired";
/// Concurrent calls to an older leader; few enough that cancelling all does not make it close the
/// connection.
const SINGLE_CALLS_MAX: usize = H2_PENDING_RESETS_MAX * 3 / 4;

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
    single_calls: Arc<Semaphore>,
}

impl RenewClient {
    pub(super) fn new(channel: Channel, headers: PeerHeaders) -> Self {
        let client = Grpc::new(InterceptedService::new(channel, headers));
        Self { client, single_calls: Arc::new(Semaphore::new(SINGLE_CALLS_MAX)) }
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

    /// For an earlier version, which does not mark an expired lease, whether the lease exists.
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
        match call(timeout, self.renewals.renew_many(ids)).await {
            Ok(RenewResponse { ttls }) if ttls.len() == ids.len() => Ok(ttls),
            Ok(_) => Err(Status::internal("the leader did not answer for each lease")),
            Err(status) if status.code() == Code::Unimplemented => {
                let calls = futures::stream::iter(0..ids.len()).map(|index| async move {
                    let _permit = self.renewals.single_calls.acquire().await;
                    self.lease_renew(ids[index], timeout).await
                });
                calls.buffered(SINGLE_CALLS_MAX).try_collect().await
            }
            Err(status) => Err(status),
        }
    }
}
