//! The paths under which the node says what it and its pods use.
//!
//! Owns: which path gives which document. Must not know: how anything is counted.

use http::{HeaderValue, StatusCode, header};
use hyper::Response;

use super::{Body, text};
use crate::pod::Shared;
use crate::stats;

pub(super) const PROMETHEUS: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Answers `/stats/summary`, `/metrics/resource` and `/metrics/cadvisor`.
pub(super) async fn answer(shared: &Shared, path: &str, query: &str) -> Response<Body> {
    let sample = match shared.stats.sample(shared.measured()).await {
        Ok(sample) => sample,
        Err(error) => return text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    let (kind, document) = match path.trim_end_matches('/') {
        "/metrics/resource" => (PROMETHEUS, stats::resource(&sample)),
        "/metrics/cadvisor" => {
            let transfers = shared.stats.transfers(sample.clone()).await;
            (PROMETHEUS, stats::cadvisor(&sample, &transfers, shared.host.machine.cpus as i64))
        }
        _ => {
            let is_short = query.split('&').any(|it| it == "only_cpu_and_memory=true");
            let disks =
                if is_short { None } else { Some(shared.stats.disks(shared.measured()).await) };
            let data = shared.volumes.as_ref().map(|it| it.folder());
            let mut summary = stats::summary(&shared.node.name, data, &sample, disks.as_deref());
            crate::components::add_usage(&shared.known, &mut summary).await;
            (JSON, summary.to_string())
        }
    };
    let mut response = text(StatusCode::OK, document);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
