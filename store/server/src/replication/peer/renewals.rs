//! Forwards lease renewals to the leader, many in one call, and questions about a lease.

use std::time::Duration;

use kijabi_proto::etcdserverpb as etcd;
use kijabi_proto::peer as pb;
use tonic::Status;

use super::client::{Link, call, with_timeout};

/// A header of a response with a lease's TTL: the lease can no longer be renewed.
pub(crate) const EXPIRED: &str = "x-kijabi-expired";

impl Link {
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
        let mut client = self.control.clone();
        let request = pb::LeaseRenewManyRequest { ids: ids.to_vec() };
        let ttls = call(timeout, client.lease_renew_many(request)).await?.ttls;
        if ttls.len() != ids.len() {
            return Err(Status::internal("the leader did not answer for each lease"));
        }
        Ok(ttls)
    }
}
