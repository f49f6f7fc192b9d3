//! Test fixtures: pods, nodes and clusters.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use kijabi_client::Key;
use kube::core::Selector;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::pod::PodInfo;
use crate::schedule::{Unschedulable, decide};

/// A node with 4 cpus, 4 GiB and room for 110 pods. `extra`: labels, taints, allocatable.
pub(crate) fn node(name: &str, extra: Value) -> Node {
    let room = json!({"cpu": "4", "memory": "4Gi", "pods": "110", "ephemeral-storage": "10Gi"});
    let or = |key: &str, default: Value| extra.get(key).cloned().unwrap_or(default);
    serde_json::from_value(json!({
        "metadata": {"name": name, "labels": or("labels", json!({}))},
        "spec": {"taints": or("taints", json!([])), "unschedulable": or("unschedulable", json!(false))},
        "status": {"allocatable": or("allocatable", room)},
    }))
    .unwrap()
}

/// A pod in `default` with the uid `uid-<name>`. `extra`: labels, owner, terminating, requests
/// (or cpu alone), all else goes into the spec.
pub(crate) fn pod(name: &str, extra: Value) -> Arc<PodInfo> {
    PodInfo::compile(&pod_object(name, extra))
}

/// The same as an API object.
pub(crate) fn pod_object(name: &str, extra: Value) -> Pod {
    let mut spec = extra.as_object().cloned().unwrap_or_default();
    let mut take = |key: &str| spec.remove(key);
    let labels = take("labels").unwrap_or(json!({}));
    let owner = take("owner").map(|owner| {
        json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": "u", "controller": true}])
    });
    let deleted = take("terminating").map(|_| json!("2026-01-01T00:00:00Z"));
    let cpu = take("cpu").map(|cpu| json!({ "cpu": cpu }));
    let requests = take("requests").or(cpu).unwrap_or(json!({}));
    spec.insert(
        "containers".to_owned(),
        json!([{"name": "c", "resources": {"requests": requests}}]),
    );
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": name, "uid": format!("uid-{name}"),
            "labels": labels, "ownerReferences": owner, "deletionTimestamp": deleted},
        "spec": spec,
    }))
    .unwrap()
}

/// A cluster and a seeded random number generator.
pub(crate) struct World {
    pub(crate) cluster: Cluster,
    chance: u64,
}

impl World {
    pub(crate) fn of(nodes: &[Node]) -> Self {
        let mut cluster = Cluster::default();
        for node in nodes {
            cluster.upsert_node(node);
        }
        Self { cluster, chance: 1 }
    }

    pub(crate) fn seeded(mut self, seed: u64) -> Self {
        self.chance = seed + 1;
        self
    }

    /// Schedules and assumes the pod; the node's name, or the message.
    pub(crate) fn place(&mut self, pod: &Arc<PodInfo>) -> Result<String, String> {
        self.decide(pod).map_err(|refused| refused.message)
    }

    /// Like `place`, but returns the full result for an unschedulable pod.
    pub(crate) fn decide(&mut self, pod: &Arc<PodInfo>) -> Result<String, Unschedulable> {
        decide(pod, &mut self.cluster, None, &mut |below| draw(&mut self.chance, below))
    }

    pub(crate) fn random(&mut self, below: u64) -> u64 {
        draw(&mut self.chance, below)
    }

    pub(crate) fn cordon(&mut self, name: &str) {
        let slot = self.cluster.find(name).unwrap();
        let labels = json!(self.cluster.node(slot).labels);
        self.cluster.upsert_node(&node(name, json!({"labels": labels, "unschedulable": true})));
    }

    pub(crate) fn own(&mut self, replica_set: &str, labels: Value) {
        let labels: std::collections::BTreeMap<String, String> =
            serde_json::from_value(labels).unwrap();
        let selector: Selector = labels.into_iter().collect();
        self.cluster.owners.insert("ReplicaSet", Key::new("default", replica_set), selector);
    }

    pub(crate) fn pods_by_node(&mut self) -> Vec<(&str, usize)> {
        self.cluster.order();
        let mut all: Vec<_> = self
            .cluster
            .slots()
            .map(|slot| self.cluster.node(slot))
            .map(|node| (node.name.as_str(), node.pods.len()))
            .collect();
        all.sort_unstable();
        all
    }
}

fn draw(state: &mut u64, below: u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) % below
}
