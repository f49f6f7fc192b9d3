//! The leader's side of the batched lease renewal RPC, and of questions about a lease.

use futures::FutureExt as _;
use kijabi_proto::etcdserverpb as etcd;
use kijabi_store_base::limits::LEASE_RENEW_BATCH_MAX;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::{Lessor, PeerService};
pub(super) use crate::replication::peer::renewals::PATH;
use crate::replication::peer::renewals::{EXPIRED, RenewRequest, RenewResponse};

pub(super) async fn handle(
    peer_service: PeerService,
    request: http::Request<Body>,
) -> http::Response<Body> {
    let service = tower::service_fn(move |request| renew(peer_service.clone(), request).boxed());
    tonic::server::Grpc::new(ProstCodec::default()).unary(service, request).await
}

async fn renew(
    peer_service: PeerService,
    request: Request<RenewRequest>,
) -> Result<Response<RenewResponse>, Status> {
    let RenewRequest { ids } = request.into_inner();
    if ids.len() > LEASE_RENEW_BATCH_MAX {
        return Err(Status::invalid_argument("too many leases in one call"));
    }
    Ok(Response::new(RenewResponse { ttls: peer_service.0.parts.lessor.renew(&ids).await? }))
}

pub(super) async fn time_to_live(
    lessor: &dyn Lessor,
    request: etcd::LeaseTimeToLiveRequest,
) -> Result<Response<etcd::LeaseTimeToLiveResponse>, Status> {
    let mut response = Response::new(lessor.time_to_live(&request).await?);
    if lessor.has_expired(request.id) {
        response.metadata_mut().insert(EXPIRED, 1.into());
    }
    Ok(response)
}
