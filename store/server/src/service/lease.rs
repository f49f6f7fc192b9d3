//! The Lease service: grant, revoke, keep alive, time to live, list.
//!
//! Owns: which of them need the log and which the leader's clock. Must not know: deadlines. A
//! newcomer's trap: an unknown lease is an error to revoke, but an answer to keep alive (TTL 0)
//! and to time to live (TTL -1).

use kijabi_base::{limits, rng};
use kijabi_machine::{LeaseId, Outcome};
use kijabi_proto::command::command::Request as Command;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::lease_server::Lease;
use tonic::{Request, Response, Status, Streaming};

use super::guard::{Learner, admit};
use super::keep_alive::keep_alive;
use super::responses::{Responses, until_stopped};
use super::stamp;
use crate::access::Rpc;
use crate::credentials::{self, Credentials};
use crate::error::Error;
use crate::leases::time_to_live;
use crate::store::Store;

/// The service.
pub(crate) struct LeaseService {
    store: Store,
}

impl LeaseService {
    /// The service on `store`.
    pub(crate) fn new(store: Store) -> Self {
        Self { store }
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Refuses)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseGrant).await?;
        let mut request = request.into_inner();
        if request.id == LeaseId::NONE.0 {
            request.id = rng::positive_i64();
        }
        match self.store.propose(&caller, Command::LeaseGrant(request)).await? {
            Outcome::LeaseGrant(mut response) => {
                stamp(&self.store, &mut response.header);
                Ok(Response::new(response))
            }
            other => Err(super::mismatch(&other)),
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Refuses)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseRevoke).await?;
        match self.store.propose(&caller, Command::LeaseRevoke(request.into_inner())).await? {
            Outcome::LeaseRevoke(mut response) => {
                stamp(&self.store, &mut response.header);
                Ok(Response::new(response))
            }
            other => Err(super::mismatch(&other)),
        }
    }

    type LeaseKeepAliveStream = Responses<pb::LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        admit(&self.store, request.metadata(), Learner::Refuses)?;
        let credentials = Credentials::of(&self.store, &request);
        let (store, stop) = (self.store.clone(), self.store.shutdown().clone());
        let work =
            |sink| until_stopped(stop, keep_alive(store, credentials, request.into_inner(), sink));
        Ok(Response::new(Responses::of("lease keep-alive", limits::KEEP_ALIVE_HANDED_MAX, work)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Refuses)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseTimeToLive).await?;
        let request = request.into_inner();
        let header = Some(self.store.header_now());
        let response = time_to_live(&self.store, &request).await?;
        let keys = response.keys.iter().map(|key| &key[..]);
        let permitted = self.store.machine().read().auth().permit_keys(&caller, keys);
        permitted.map_err(Error::from)?;
        Ok(Response::new(pb::LeaseTimeToLiveResponse { header, ..response }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Refuses)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseLeases).await?;
        let (ids, revision) = {
            let machine = self.store.machine().read();
            machine.permit_lease_ids(&caller).map_err(Error::from)?;
            (machine.lease_ids(), machine.revision())
        };
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
        let header = Some(self.store.header(revision));
        Ok(Response::new(pb::LeaseLeasesResponse { header, leases }))
    }
}
