//! What the pods without a container use, for `kubectl top`.
//!
//! The components share one process, whose threads and heap cannot be told apart by component. Each
//! pod gets an equal part, so that their sum is what the process uses.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kijabi_common::clock;
use procfs::process::Process;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

use crate::pod_manager::Known;
use crate::pod_spec::app_containers;
use crate::time;

/// The time over which the rate is measured. Readers that come again use the counter instead.
const RATE_OVER: Duration = Duration::from_millis(100);

/// Adds this node's pods without a container to the document of `/stats/summary`.
pub(crate) async fn add_usage(known: &Known, summary: &mut Value) {
    let mut pods = known.addons.all();
    pods.extend(known.mirrors.of_components());
    let Some(items) = summary["pods"].as_array_mut().filter(|_| !pods.is_empty()) else { return };
    let (began, before) = (clock::now(), cpu_nanos());
    tokio::time::sleep(RATE_OVER).await;
    let (total, parts, at) = (cpu_nanos(), pods.len() as u64, time::now().to_string());
    let rate = ((total - before) as f64 / began.elapsed().as_secs_f64()) as u64;
    let Some(bytes) = resident_bytes().map(|bytes| bytes / parts) else { return };
    let cpu =
        json!({"time": at, "usageNanoCores": rate / parts, "usageCoreNanoSeconds": total / parts});
    let memory = json!({"time": at, "usageBytes": bytes, "workingSetBytes": bytes});
    items.extend(pods.iter().map(|pod| item(pod, &cpu, &memory)));
}

fn item(pod: &Pod, cpu: &Value, memory: &Value) -> Value {
    let started = pod.status.as_ref().and_then(|it| it.start_time.as_ref());
    let containers = app_containers(pod)
        .iter()
        .map(|it| json!({"name": it.name, "startTime": started, "cpu": cpu, "memory": memory}));
    let meta = &pod.metadata;
    json!({
        "podRef": {"name": meta.name, "namespace": meta.namespace, "uid": meta.uid},
        "startTime": started, "cpu": cpu, "memory": memory,
        "containers": containers.collect::<Vec<_>>(),
    })
}

fn cpu_nanos() -> u64 {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    used.tv_sec as u64 * 1_000_000_000 + used.tv_nsec as u64
}

fn resident_bytes() -> Option<u64> {
    Some(Process::myself().ok()?.statm().ok()?.resident * procfs::page_size())
}
