//! A compact form of a pod, workload or node, so that 10,000 of them are cheap to decode and cache.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use kijabi_model::well_known::CONTROL_PLANE;
use kube::api::ObjectMeta;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::objects::{self, Health, condition};

#[derive(Clone, Debug, Deserialize)]
#[serde(from = "Wire")]
pub(super) struct Item {
    /// Only what a watch needs.
    identity: ObjectMeta,
    pub(super) created: Option<Timestamp>,
    /// The UID of its controller.
    pub(super) owner: String,
    pub(super) node: String,
    pub(super) state: String,
    pub(super) health: Health,
    /// Containers of a pod, pods of a workload.
    pub(super) ready: (i64, i64),
    pub(super) restarts: i64,
    pub(super) crash_loops_until: Option<Timestamp>,
    pub(super) machine: Option<Box<Machine>>,
}

#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) is_master: bool,
    pub(super) address: String,
    pub(super) version: String,
    pub(super) allocatable: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wire {
    metadata: Metadata,
    spec: Spec,
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    creation_timestamp: Option<Timestamp>,
    deletion_timestamp: Option<IgnoredAny>,
    #[expect(clippy::zero_sized_map_values, reason = "it is read from a JSON object")]
    labels: BTreeMap<String, IgnoredAny>,
    owner_references: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
    containers: Vec<IgnoredAny>,
    replicas: Option<i64>,
    completions: Option<i64>,
    parallelism: Option<i64>,
    schedule: String,
    suspend: bool,
    unschedulable: bool,
}

impl From<Wire> for Item {
    fn from(Wire { metadata, spec, status }: Wire) -> Self {
        let is_terminating = metadata.deletion_timestamp.is_some();
        let statuses = status.list("containerStatuses");
        let is_node = status.has("nodeInfo") || status.has("capacity");
        let ((state, health), ready) = if is_node {
            (node_state(&spec, &status), (0, 0))
        } else if spec.containers.is_empty() {
            workload_state(&spec, &status)
        } else {
            let ready = statuses.iter().filter(|it| it.flag("ready")).count();
            (
                objects::pod_state(&status, is_terminating),
                (ready as i64, spec.containers.len() as i64),
            )
        };
        let machine = is_node.then(|| Machine {
            is_master: metadata.labels.contains_key(CONTROL_PLANE),
            address: status["addresses"][0].text("address").to_owned(),
            version: status["nodeInfo"].text("kubeletVersion").to_owned(),
            allocatable: status["allocatable"].clone(),
        });
        let owner = metadata.owner_references.iter().find(|owner| owner.flag("controller"));
        Self {
            owner: owner.map_or("", |owner| owner.text("uid")).to_owned(),
            identity: ObjectMeta {
                name: metadata.name,
                namespace: metadata.namespace,
                uid: metadata.uid,
                resource_version: metadata.resource_version,
                ..ObjectMeta::default()
            },
            created: metadata.creation_timestamp,
            state: state.to_owned(),
            health,
            ready,
            restarts: objects::container_statuses(&status).map(|it| it.int("restartCount")).sum(),
            crash_loops_until: objects::container_statuses(&status)
                .filter_map(|it| objects::crash_loops_until(it, crate::limits::STABLE_SECONDS[0]))
                .max()
                .filter(|_| matches!(state, "Running" | "NotReady")),
            node: spec.node_name.clone(),
            machine: machine.map(Box::new),
        }
    }
}

fn node_state(spec: &Spec, status: &Value) -> (&'static str, Health) {
    let pressures = ["MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable"];
    match pressures.into_iter().find(|kind| condition(status, kind, "True").is_some()) {
        _ if condition(status, "Ready", "True").is_none() => ("NotReady", Health::Bad),
        Some(pressure) => (pressure, Health::Bad),
        None if spec.unschedulable => ("Cordoned", Health::Waiting),
        None => ("Ready", Health::Good),
    }
}

fn workload_state<'a>(spec: &'a Spec, status: &Value) -> ((&'a str, Health), (i64, i64)) {
    let is = |kind: &str| condition(status, kind, "True").is_some();
    let ready = match (spec.replicas, spec.parallelism) {
        (Some(wanted), _) => (status.int("readyReplicas"), wanted),
        (_, Some(_)) => (status.int("succeeded"), spec.completions.unwrap_or(1)),
        _ => (status.int("numberReady"), status.int("desiredNumberScheduled")),
    };
    let state = match ready {
        _ if spec.suspend => ("Suspended", Health::Done),
        _ if !spec.schedule.is_empty() => (spec.schedule.as_str(), Health::Good),
        _ if is("Complete") => ("Complete", Health::Done),
        _ if is("Failed") || is("ReplicaFailure") => ("Failing", Health::Bad),
        _ if spec.parallelism.is_some() => ("Running", Health::Good),
        _ if condition(status, "Progressing", "False").is_some() => ("Stalled", Health::Bad),
        (_, 0) => ("No pods", Health::Done),
        (ready, wanted) if ready < wanted => ("Waiting", Health::Waiting),
        _ => ("Ready", Health::Good),
    };
    (state, ready)
}

impl Item {
    pub(super) fn name(&self) -> &str {
        self.identity.name.as_deref().unwrap_or_default()
    }

    pub(super) fn namespace(&self) -> &str {
        self.identity.namespace.as_deref().unwrap_or_default()
    }

    pub(super) fn uid(&self) -> &str {
        self.identity.uid.as_deref().unwrap_or_default()
    }
}

impl AsRef<ObjectMeta> for Item {
    fn as_ref(&self) -> &ObjectMeta {
        &self.identity
    }
}

impl AsMut<ObjectMeta> for Item {
    fn as_mut(&mut self) -> &mut ObjectMeta {
        &mut self.identity
    }
}
