//! The handlers of the resource usage endpoints.

use http::{HeaderValue, StatusCode, header};
use hyper::Response;
use serde_json::{Value, json};

use super::{Body, text};
use crate::pod::Shared;
use crate::stats;
use crate::volume::{Space, Volumes};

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
            let mut summary = stats::summary(
                &shared.node.name,
                data,
                &shared.host.disks.images,
                &sample,
                disks.as_deref(),
            );
            crate::components::add_usage(&shared.known, &mut summary).await;
            if let Some(volumes) = shared.volumes.as_ref().filter(|_| !is_short) {
                add_claims(volumes, &mut summary).await;
            }
            (JSON, summary.to_string())
        }
    };
    let mut response = text(StatusCode::OK, document);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Adds the volumes of claims to those of each pod.
async fn add_claims(volumes: &Volumes, summary: &mut Value) {
    let (usage, at) = (volumes.claim_usage().await, crate::time::now().to_string());
    for (volume, Space { bytes, inodes }) in usage {
        let mut pods = summary["pods"].as_array_mut().into_iter().flatten();
        let pod = pods.find(|pod| pod["podRef"]["uid"] == volume.pod_uid);
        let Some(listed) = pod.and_then(|pod| pod.get_mut("volume")?.as_array_mut()) else {
            continue;
        };
        listed.push(json!({
            "time": at, "name": volume.name,
            "pvcRef": {"name": volume.claim.name, "namespace": volume.claim.namespace},
            "capacityBytes": bytes.total, "availableBytes": bytes.available, "usedBytes": bytes.used,
            "inodes": inodes.total, "inodesFree": inodes.available, "inodesUsed": inodes.used,
        }));
    }
}
