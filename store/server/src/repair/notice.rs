//! What clients and probes are told while a damaged member waits for the others.

use std::sync::Arc;

use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;

use crate::metrics::Metrics;
use crate::serve::Grpc;
use crate::serve::handler::Handler;
use crate::serve::page::{TEXT, respond};
use crate::status::EtcdError;

const UNHEALTHY: &str = "{\"health\":\"false\",\"reason\":\"ALARM CORRUPT\"}\n";

pub(super) struct Notice(pub(super) Arc<Metrics>);

impl Handler for Notice {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        let response = match request.uri().path() {
            // Nothing was done, and clients go to another member.
            _ if Grpc::is_for(&request) => Status::from(EtcdError::NoLeader).into_http(),
            "/metrics" => respond(StatusCode::OK, prometheus::TEXT_FORMAT, self.0.render()),
            // A restart would not help.
            "/livez" => respond(StatusCode::OK, TEXT, "ok\n"),
            _ => respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, UNHEALTHY),
        };
        Box::pin(std::future::ready(response))
    }
}
