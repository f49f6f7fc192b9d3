//! The standard gRPC health service. As in etcd, only the empty service name exists.

use kijabi_common::tasks::Shutdown;
use kijabi_proto::EtcdError;
use kijabi_proto::health::health_check_response::ServingStatus;
use kijabi_proto::health::health_server::Health;
use kijabi_proto::health::{HealthCheckRequest, HealthCheckResponse};
use tonic::{Request, Response, Status};

use super::responses::ResponseStream;

pub(crate) struct HealthService {
    shutdown: Shutdown,
}

impl HealthService {
    /// Serving until `shutdown`.
    pub(crate) fn new(shutdown: Shutdown) -> Self {
        Self { shutdown }
    }

    fn current(&self) -> HealthCheckResponse {
        let serving = !self.shutdown.is_triggered();
        response(if serving { ServingStatus::Serving } else { ServingStatus::NotServing })
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if request.get_ref().service.is_empty() {
            Ok(Response::new(self.current()))
        } else {
            Err(Status::not_found("unknown service"))
        }
    }

    type WatchStream = ResponseStream<HealthCheckResponse>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let is_known = request.get_ref().service.is_empty();
        let first = if is_known { self.current() } else { response(ServingStatus::ServiceUnknown) };
        let shutdown = self.shutdown.clone();
        Ok(Response::new(ResponseStream::spawn("health watch", 2, |sink| async move {
            sink.send(first).await?;
            shutdown.wait().await;
            if is_known {
                sink.send(response(ServingStatus::NotServing)).await?;
            }
            Err(EtcdError::Stopped.into())
        })))
    }
}
