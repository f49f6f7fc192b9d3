//! The Lease service: grant, revoke, keep-alive, time to live and list.
//!
//! Revoking an unknown lease is an error, but a keep-alive returns TTL 0 for it, and time to live
//! returns -1.

use futures::stream::Empty;
use kijabi_common::rng;
use kijabi_machine::{LeaseId, Outcome};
use kijabi_proto::command::command::Request as Command;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::lease_server::Lease;
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming};

use super::admission::{Learner, admit};
use super::fill_header;
use super::keep_alive::keep_alive;
use super::range::BodyOverride;
use super::responses::{ResponseStream, until_stopped};
use crate::base::error::Error;
use crate::maintenance::lessor::time_to_live;
use crate::security::auth::Rpc;
use crate::store::Store;
use crate::store::credentials::{self, Credentials};

/// Batches of keep-alive responses that the transport has not yet consumed.
const BATCHES_READY_MAX: usize = 4;

pub(crate) struct LeaseService {
    store: Store,
}

impl LeaseService {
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
        admit(&self.store, request.metadata(), Learner::Denied)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseGrant).await?;
        let mut request = request.into_inner();
        if request.id == LeaseId::NONE.0 {
            request.id = rng::positive_i64();
        }
        match self.store.propose(&caller, Command::LeaseGrant(request)).await? {
            Outcome::LeaseGrant(mut response) => {
                fill_header(&self.store, &mut response.header);
                Ok(Response::new(response))
            }
            other => Err(super::unexpected_outcome(&other)),
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Denied)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseRevoke).await?;
        match self.store.propose(&caller, Command::LeaseRevoke(request.into_inner())).await? {
            Outcome::LeaseRevoke(mut response) => {
                fill_header(&self.store, &mut response.header);
                Ok(Response::new(response))
            }
            other => Err(super::unexpected_outcome(&other)),
        }
    }

    /// A placeholder, which the streamed body replaces.
    type LeaseKeepAliveStream = Empty<Result<pb::LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        admit(&self.store, request.metadata(), Learner::Denied)?;
        let credentials = Credentials::from_request(&self.store, &request);
        let (store, stop) = (self.store.clone(), self.store.streams());
        let work =
            |sink| until_stopped(stop, keep_alive(store, credentials, request.into_inner(), sink));
        let batches = ResponseStream::spawn("lease keep-alive", BATCHES_READY_MAX, work);
        Ok(BodyOverride::response(futures::stream::empty(), Body::new(batches)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Denied)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseTimeToLive).await?;
        let request = request.into_inner();
        let header = Some(self.store.current_header());
        let response = time_to_live(&self.store, &request).await?;
        let keys = response.keys.iter().map(|key| &key[..]);
        let permitted = self.store.serializable().read().auth().permit_keys(&caller, keys);
        permitted.map_err(Error::from)?;
        Ok(Response::new(pb::LeaseTimeToLiveResponse { header, ..response }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Denied)?;
        let caller = credentials::caller(&self.store, &request, Rpc::LeaseLeases).await?;
        let view = self.store.try_read_barrier().await.unwrap_or(self.store.serializable());
        self.store.check_primary()?;
        let (ids, revision) = {
            let machine = view.read();
            machine.permit_lease_ids(&caller).map_err(Error::from)?;
            (machine.lease_ids(), machine.revision())
        };
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
        let header = Some(self.store.header(revision));
        Ok(Response::new(pb::LeaseLeasesResponse { header, leases }))
    }
}
