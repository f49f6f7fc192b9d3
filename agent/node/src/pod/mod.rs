//! The pod workers, one per pod, and the state that they share. [`plan`] decides what a worker
//! does, and [`status`] what it reports.
//!
//! Pods are identified by UID, so a deleted pod and its replacement of the same name may both have
//! a worker. `succession` keeps their containers from running side by side.

mod admit;
mod attempts;
pub mod backoff;
pub(crate) mod canary;
mod confinement;
mod container;
mod dispatch;
pub mod env;
mod env_file;
mod executor;
mod files;
mod grpc;
mod hooks;
mod http;
mod image;
mod launcher;
mod logins;
mod mounter;
pub mod plan;
mod probe;
mod qos;
mod recover;
mod reject;
mod report;
mod resize;
mod resources;
mod simulated;
mod spec;
mod start;
pub mod status;
mod status_writer;
mod steps;
mod stop;
mod succession;
mod update;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod};
use kijabi_common::ip::Dual;
use kijabi_network::policies::Isolation;

use self::backoff::{Backoff, Millis};
pub use self::dispatch::run;
pub(crate) use self::resize::Actuated;
use crate::api::ObjectSource;
use crate::downward::DownwardContext;
use crate::events::Recorder;
use crate::kill_requests::Orders;
use crate::node::host::Host;
pub use crate::pod_manager::Known;
use crate::runtime::{Observed, RunState, Runtime};
use crate::stats::{Stats, StatsSources};
use crate::volume::Volumes;

/// The wall clock.
fn now() -> Millis {
    kijabi_common::clock::wall_ms() as Millis
}

/// Why a container waits, as its status shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The reason, in CamelCase.
    pub reason: String,
    /// The message for users.
    pub message: String,
}

/// A container that could not be started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failure {
    /// When to try again.
    pub(crate) retry_at: Millis,
    /// What its status shows until then.
    pub held: Waiting,
}

/// A container's probe results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeState {
    /// The startup probe has succeeded.
    pub started: bool,
    /// The readiness probe succeeds.
    pub ready: bool,
    /// The startup probe has reached its failure threshold.
    pub(crate) startup_failed: bool,
    /// The liveness probe has reached its failure threshold.
    pub(crate) liveness_failed: bool,
}

/// A worker's in-memory state, which neither the API nor the runtime has.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Local {
    /// The resources in force, by container id.
    pub(crate) actuated: BTreeMap<String, Actuated>,
    /// Restart back-offs, by container name.
    pub restarts: BTreeMap<String, Backoff>,
    /// Containers that could not be started, by name.
    pub failures: BTreeMap<String, Failure>,
    /// Pull back-offs, by image.
    pub pulls: BTreeMap<String, Backoff>,
    /// When to try for a sandbox again.
    pub(crate) sandbox_retry_at: Millis,
    /// Probe results, by container ID.
    pub probes: BTreeMap<String, ProbeState>,
    /// The IDs of containers that are restarted whatever their exit code.
    pub(crate) to_restart: BTreeSet<String>,
    /// What `recursiveReadOnly: IfPossible` comes to, once that is known.
    pub(crate) recursive_read_only: Option<bool>,
}

impl Local {
    /// Restores probe results from the pod's status, so that a restart of the agent does not make a
    /// pod unready.
    pub fn adopt(&mut self, pod: &Pod, observed: &Observed) {
        let Some(status) = &pod.status else { return };
        let init = status.init_container_statuses.iter().flatten();
        for it in init.chain(status.container_statuses.iter().flatten()) {
            let id = it.container_id.as_deref().and_then(|id| id.split_once("://"));
            let Some((_, id)) = id else { continue };
            // The earlier agent was about to restart it.
            if it.state.as_ref().is_some_and(|state| state.waiting.is_some())
                && it
                    .last_state
                    .as_ref()
                    .and_then(|last| last.terminated.as_ref())
                    .is_some_and(|end| end.container_id == it.container_id)
                && crate::pod_spec::app_containers(pod).iter().any(|app| app.name == it.name)
            {
                self.to_restart.insert(id.to_owned());
            }
            let runs =
                |run: &crate::runtime::Container| run.id == id && run.state == RunState::Running;
            if observed.containers.iter().any(runs) {
                let started = it.started == Some(true);
                let found = ProbeState { started, ready: it.ready, ..ProbeState::default() };
                self.probes.entry(id.to_owned()).or_insert(found);
            }
        }
    }

    /// Whether this run of a container counts as started.
    pub(crate) fn is_started(&self, wanted: &ApiContainer, id: &str) -> bool {
        wanted.startup_probe.is_none() || self.probes.get(id).is_some_and(|it| it.started)
    }

    /// Whether this run of a container is ready to serve.
    pub fn is_ready(&self, wanted: &ApiContainer, id: &str) -> bool {
        let ready = wanted.readiness_probe.is_none()
            || self.probes.get(id).is_some_and(|probes| probes.ready);
        ready && self.is_started(wanted, id)
    }
}

/// The properties of the node that pod workers need.
#[derive(Clone, Debug)]
pub struct NodeContext {
    /// Its name.
    pub name: String,
    /// Its address.
    pub ip: IpAddr,
    /// The runtime's name, for container ids (`containerd://…`).
    pub runtime_name: String,
    /// The pod capacity.
    pub pods_max: u32,
    /// CPU in thousandths and bytes of memory, for resourceFieldRef without a limit.
    pub allocatable: (i64, i64),
    /// Allocatable bytes of ephemeral storage, for the same purpose.
    pub storage_bytes: i64,
    /// DNS servers of the cluster.
    pub cluster_dns: Vec<IpAddr>,
    /// DNS domain of the cluster.
    pub cluster_domain: String,
    /// The cgroup above all pods.
    pub cgroup: String,
}

impl Shared {
    /// The inputs of the downward API.
    pub(crate) fn downward_context(&self, pod: &Pod, observed: &Observed) -> DownwardContext {
        let host_network = pod.spec.as_ref().and_then(|it| it.host_network).unwrap_or_default();
        let pod_ips = match observed.sandboxes.first() {
            _ if host_network => self.addresses().iter().map(|it| it.to_string()).collect(),
            Some(sandbox) => crate::node::addresses::in_order(&sandbox.ips, self.node.ip),
            None => Vec::new(),
        };
        DownwardContext {
            pod_ips,
            host_ips: self.addresses(),
            allocatable: self.node.allocatable,
            storage_bytes: self.node.storage_bytes,
        }
    }

    pub(crate) fn addresses(&self) -> Dual<IpAddr> {
        Dual::new(self.node.ip, self.host.second_node_ip)
    }
}

/// What all workers of a node share.
pub struct Shared {
    /// The API.
    pub source: Arc<dyn ObjectSource>,
    /// The runtime.
    pub runtime: Arc<dyn Runtime>,
    /// Where events go.
    pub events: Recorder,
    /// The node.
    pub node: NodeContext,
    /// Its machine.
    pub host: Arc<Host>,
    /// Pods' files; none on a simulated node.
    pub volumes: Option<Volumes>,
    /// How many images may be pulled at once.
    pub pulls: tokio::sync::Semaphore,
    /// The pods as the node server shows them.
    pub known: Known,
    /// Their resource usage.
    pub stats: Stats,
    /// Requests to kill pods.
    pub orders: Orders,
    /// Enforces NetworkPolicies, unless another network plugin does.
    pub isolation: Option<Arc<Isolation>>,
}

impl Shared {
    /// The sources of statistics.
    pub(crate) fn measured(&self) -> StatsSources<'_> {
        StatsSources {
            runtime: self.runtime.as_ref(),
            known: &self.known,
            cgroup: &self.node.cgroup,
            volumes: self.volumes.as_ref(),
        }
    }
}

/// Why something could not be done for a pod. Shown to the user as it is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct PodError {
    /// The reason for the status, such as `CreateContainerConfigError`.
    pub(crate) reason: &'static str,
    /// The message for users.
    pub(crate) message: String,
}

impl PodError {
    /// An error with this reason and message.
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}
