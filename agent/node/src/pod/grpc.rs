//! The gRPC probe (`grpc.health.v1.Health/Check`). Only SERVING succeeds; NOT_FOUND for an unknown
//! service is a failure.

use std::time::Duration;

use tonic::transport::Endpoint;

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// `HealthCheckResponse.SERVING`.
const SERVING: i32 = 1;

/// The error is the message for the probe's event.
pub(super) async fn check(
    ip: &str,
    port: i32,
    service: String,
    timeout: Duration,
) -> Result<(), String> {
    let address = kijabi_common::ip::host_port(ip, port);
    let ask = async {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| error.to_string())?
            .connect_timeout(timeout);
        let channel = endpoint
            .connect()
            .await
            .map_err(|error| format!("failed to connect service \"{address}\": {error}"))?;
        let mut client = tonic::client::Grpc::new(channel);
        client.ready().await.map_err(|error| error.to_string())?;
        let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
        let request = tonic::Request::new(HealthCheckRequest { service });
        let answer = client.unary(request, path, codec).await;
        let status = answer.map_err(|error| format!("error: health rpc probe failed: {error}"))?;
        match status.into_inner().status {
            SERVING => Ok(()),
            other => {
                let name = match other {
                    2 => "NOT_SERVING",
                    3 => "SERVICE_UNKNOWN",
                    _ => "UNKNOWN",
                };
                Err(format!("service unhealthy (responded with {name:?})"))
            }
        }
    };
    match tokio::time::timeout(timeout, ask).await {
        Ok(answer) => answer,
        Err(_) => Err(format!("timeout: health rpc did not complete within {timeout:?}")),
    }
}
