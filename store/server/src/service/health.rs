//! gRPC's own health service.
//!
//! Owns: whether the whole server serves. Must not know: why not. A newcomer's trap: only the
//! empty service name exists, as in etcd.

use kijabi_base::tasks::Shutdown;
use kijabi_proto::health::health_check_response::ServingStatus;
use kijabi_proto::health::health_server::Health;
use kijabi_proto::health::{HealthCheckRequest, HealthCheckResponse};
use tonic::{Request, Response, Status};

use super::responses::Responses;
use crate::status::EtcdError;

/// The service.
pub(crate) struct HealthService {
    shutdown: Shutdown,
}

impl HealthService {
    /// Serving until `shutdown`.
    pub(crate) fn new(shutdown: Shutdown) -> Self {
        Self { shutdown }
    }

    fn now(&self) -> HealthCheckResponse {
        let serving = !self.shutdown.is_triggered();
        answer(if serving { ServingStatus::Serving } else { ServingStatus::NotServing })
    }
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if request.get_ref().service.is_empty() {
            Ok(Response::new(self.now()))
        } else {
            Err(Status::not_found("unknown service"))
        }
    }

    type WatchStream = Responses<HealthCheckResponse>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let known = request.get_ref().service.is_empty();
        let first = if known { self.now() } else { answer(ServingStatus::ServiceUnknown) };
        let shutdown = self.shutdown.clone();
        Ok(Response::new(Responses::of("health watch", 2, |sink| async move {
            sink.send(first).await?;
            shutdown.wait().await;
            if known {
                sink.send(answer(ServingStatus::NotServing)).await?;
            }
            Err(EtcdError::Stopped.into())
        })))
    }
}
