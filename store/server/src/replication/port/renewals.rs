//! The leader's side of the call that renews many leases.

use futures::FutureExt as _;
use kijabi_base::limits::LEASE_RENEW_BATCH_MAX;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::PeerPort;
pub(super) use crate::replication::peer::renewals::PATH;
use crate::replication::peer::renewals::{RenewRequest, RenewResponse};

pub(super) async fn answer(port: PeerPort, request: http::Request<Body>) -> http::Response<Body> {
    let service = tower::service_fn(move |request| renew(port.clone(), request).boxed());
    tonic::server::Grpc::new(ProstCodec::default()).unary(service, request).await
}

async fn renew(
    port: PeerPort,
    request: Request<RenewRequest>,
) -> Result<Response<RenewResponse>, Status> {
    let RenewRequest { ids } = request.into_inner();
    if ids.len() > LEASE_RENEW_BATCH_MAX {
        return Err(Status::invalid_argument("too many leases in one call"));
    }
    Ok(Response::new(RenewResponse { ttls: port.0.parts.lessor.renew(&ids).await? }))
}
