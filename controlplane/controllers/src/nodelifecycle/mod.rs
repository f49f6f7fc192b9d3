//! The node lifecycle controller: detects missed heartbeats, and updates the node's conditions,
//! taints and pods. Eviction follows from the taints.
//!
//! A heartbeat is timed by our monotonic clock when a Lease or condition changes, so clock skew and
//! clock steps do not matter. After a restart, every node gets a full grace period.

mod plan;
mod pods;
mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kijabi_client::events::{EventType, Note, Recorder, reference_to};
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_common::clock;
use kube::Client;
use kube::api::{Api, Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;

use self::plan::{NodeHealth, NodeWrite};
use self::zones::Zones;
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

/// `--node-monitor-period`.
const PERIOD: Duration = Duration::from_secs(5);

struct NodeLifecycle {
    client: Client,
    queue: Arc<WorkQueue<Key>>,
    nodes: Arc<Cache<Node>>,
    leases: Arc<Cache<Lease>>,
    /// With the manager's rights.
    lease_api: Api<Lease>,
    /// The Leases that were last read live, by node.
    read: Mutex<BTreeMap<String, Arc<Lease>>>,
    /// The nodes whose pods are to be marked.
    unhealthy: Arc<WorkQueue<Key>>,
    health: Mutex<BTreeMap<String, NodeHealth>>,
    zones: Arc<Mutex<Zones>>,
    /// `--node-monitor-grace-period`.
    grace: Duration,
    events: Recorder,
}

pub(crate) fn start(context: &Context, grace: Duration) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let zones = Arc::new(Mutex::new(Zones::default()));
    let to = queue.clone();
    let known = zones.clone();
    caches.of::<Node>().subscribe(move |change| {
        known.lock().update(change.old.as_deref(), change.new.as_deref());
        to.add(Key::of(change.latest().as_ref()));
    });
    let controller = Arc::new(NodeLifecycle {
        client: context.client.clone(),
        queue: queue.clone(),
        nodes: caches.of::<Node>(),
        leases: caches.of::<Lease>(),
        unhealthy: pods::start(context),
        lease_api: Api::namespaced(context.identities.manager.clone(), "kube-node-lease"),
        read: Mutex::default(),
        health: Mutex::default(),
        zones,
        grace,
        events: context.recorder("node-controller"),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

impl Reconcile for NodeLifecycle {
    type Key = Key;
    const NAME: &'static str = "node-lifecycle-controller";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(node) = self.nodes.get(key) else {
            self.read.lock().remove(&key.name);
            if self.health.lock().remove(&key.name).is_some() {
                self.note(&key.name, None, "RemovingNode", "Removing Node {} from Controller");
            }
            return Ok(None);
        };
        // Also after a failure, whose backoff grows longer than this.
        self.queue.add_after(key.clone(), PERIOD);
        let mut silence = self.observe(&node).elapsed();
        // Confirm with a live read: the watch may be stalled.
        if silence > self.grace && crate::nodes::is_ready(&node) {
            let named =
                kube::api::ListParams::default().fields(&format!("metadata.name={}", key.name));
            if let Some(lease) = self.lease_api.list(&named).await?.items.pop() {
                self.read.lock().insert(key.name.clone(), Arc::new(lease));
            }
            silence = self.observe(&node).elapsed();
        }
        let evicts = plan::is_unhealthy(&node) && self.zones.lock().admit(&node, clock::now());
        for step in plan::plan(&node, silence, self.grace, !evicts, now()) {
            self.execute(step, &node).await?;
        }
        Ok(None)
    }
}

impl NodeLifecycle {
    /// Returns when the node's last heartbeat was observed.
    fn observe(&self, node: &Node) -> clock::Instant {
        let name = node.metadata.name.clone().unwrap_or_default();
        let cached = self.leases.get(&Key::new("kube-node-lease", name.clone()));
        let both = cached.into_iter().chain(self.read.lock().get(&name).cloned());
        let lease = both.max_by_key(|it| kijabi_client::cache::version_of(&it.metadata));
        let mut health = self.health.lock();
        let known = health.get(&name);
        if known.is_none() {
            self.note(&name, Some(node), "RegisteredNode", "Registered Node {} in Controller");
        }
        let updated = plan::observe(known, node, lease.as_deref(), clock::now(), now());
        let at = updated.at;
        health.insert(name, updated);
        at
    }

    /// Records an event for the node.
    fn note(&self, name: &str, node: Option<&Node>, reason: &'static str, what: &str) {
        let by_name = || ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(name.to_owned()),
            ..ObjectReference::default()
        };
        let mut about = node.map_or_else(by_name, reference_to);
        // Nodes' events carry no namespace and are found by the name.
        about.namespace = None;
        let what = what.replace("{}", name);
        let message = format!("Node {name} event: {what}");
        self.events.send(Note { about, kind: EventType::Normal, reason, action: "", message });
    }

    async fn execute(&self, step: NodeWrite, node: &Node) -> Result<(), Error> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let api: Api<Node> = Api::all(self.client.clone());
        match step {
            NodeWrite::WriteConditions(conditions) => {
                let mut changed = node.clone();
                changed.status.get_or_insert_default().conditions = Some(conditions);
                let params = PostParams::default();
                ignore_not_found(api.replace_status(name, &params, &changed).await)?;
            }
            NodeWrite::RecordNotReady => {
                let message = format!("Node {name} status is now: NodeNotReady");
                self.events.note(node, EventType::Normal, "NodeNotReady", "", message);
            }
            NodeWrite::MarkPodsNotReady => self.unhealthy.add(Key::of(node)),
            NodeWrite::WriteTaints(taints) => {
                // The patch replaces the list, so the precondition protects taints that others
                // added.
                let version = node.metadata.resource_version.clone();
                let patch =
                    json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
                api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
            }
        }
        Ok(())
    }
}
