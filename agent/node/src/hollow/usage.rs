//! A simulated `/stats/summary`. Usage is derived from the pods' requests, or from an annotation
//! with which tests vary the load.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::{Container, Pod};
use kijabi_client::pods::phase_of;
use kijabi_client::quantity::parse_nanos;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::pod::Shared;
use crate::pod_spec::{app_containers, init_containers};

/// Says how much CPU each container of a simulated pod uses.
const CPU: &str = "hollow.kijabi.io/cpu";
/// Bytes that a container without a request uses.
const MEMORY_BYTES: u64 = 16 << 20;
/// The nanocores that a container without a request uses.
const NANO_CORES: u64 = 1_000_000;

/// The simulated nodes of this process, for an API server in it. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Summaries(Arc<Mutex<BTreeMap<String, Weak<Shared>>>>);

impl Summaries {
    pub(super) fn add(&self, node: &Arc<Shared>) {
        self.0.lock().insert(node.node.name.clone(), Arc::downgrade(node));
    }

    /// The summary of a node, if it runs here.
    pub fn of(&self, node: &str) -> Option<Vec<u8>> {
        let node = self.0.lock().get(node)?.upgrade()?;
        Some(summary(&node.known.pods()).to_string().into_bytes())
    }
}

fn summary(pods: &[Arc<Pod>]) -> Value {
    let now = crate::time::now().to_string();
    let figures = |(cpu, memory): (u64, u64)| json!({"cpu": {"time": now, "usageNanoCores": cpu}, "memory": {"workingSetBytes": memory}});
    let (mut node, mut all) = ((0_u64, 0_u64), Vec::new());
    for pod in pods.iter().filter(|pod| phase_of(pod) == "Running") {
        let is_sidecar = |it: &&Container| it.restart_policy.as_deref() == Some("Always");
        let mut containers = Vec::new();
        for container in
            app_containers(pod).iter().chain(init_containers(pod).iter().filter(is_sidecar))
        {
            let used = used_by(pod, container);
            node = (node.0.saturating_add(used.0), node.1.saturating_add(used.1));
            let mut item = figures(used);
            item["name"] = container.name.as_str().into();
            containers.push(item);
        }
        all.push(json!({"podRef": {"uid": pod.metadata.uid}, "containers": containers}));
    }
    json!({"node": figures(node), "pods": all})
}

/// Nanocores and bytes of memory: half of the container's requests.
fn used_by(pod: &Pod, container: &Container) -> (u64, u64) {
    let nanos = |text: &str| parse_nanos(text).map(i128::unsigned_abs);
    let whole = |amount: u128| u64::try_from(amount).unwrap_or(u64::MAX);
    let requests = container.resources.as_ref().and_then(|it| it.requests.as_ref());
    let half = |name: &str| Some(nanos(&requests?.get(name)?.0)? / 2);
    let said = pod.metadata.annotations.as_ref().and_then(|all| nanos(all.get(CPU)?));
    let memory = half("memory").map(|nanos| whole(nanos / 1_000_000_000));
    (said.or_else(|| half("cpu")).map_or(NANO_CORES, whole), memory.unwrap_or(MEMORY_BYTES))
}
