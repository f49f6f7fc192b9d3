//! Decides which nodes get a daemon pod and which pods are deleted.
//!
//! A terminating pod still occupies its node, so its replacement waits unless `maxSurge` is set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;

use super::placement::{Fit, Placement};
use super::pod::{is_updated, target_node};
use super::rolling;
use crate::history::Revisioned as _;
use crate::limits;
use crate::pods::{created, is_available, is_finished, is_ready, node_of, phase_of};

/// A node with the daemon pods that are bound to it or target it, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct NodePods {
    pub(crate) node: String,
    pub(crate) fit: Fit,
    pub(crate) pods: Vec<Arc<PodView>>,
}

/// The inputs of one sync.
#[derive(Debug)]
pub(crate) struct View<'a> {
    pub(crate) set: &'a DaemonSet,
    /// The hash of the current template.
    pub(crate) hash: &'a str,
    pub(crate) node_pods: Vec<NodePods>,
    /// Unscheduled pods whose target node is gone. Nothing else would delete them.
    pub(crate) strays: Vec<Arc<PodView>>,
    pub(crate) now: Timestamp,
}

#[derive(Debug, Default)]
pub(crate) struct Steps {
    /// The nodes that get a pod.
    pub(crate) create: Vec<String>,
    pub(crate) delete: Vec<Arc<PodView>>,
    /// The finished pods among `delete`, with their nodes.
    pub(crate) ended: Vec<(String, Arc<PodView>)>,
    pub(crate) requeue_after: Option<Duration>,
}

// === impl View ===

impl<'a> View<'a> {
    pub(crate) fn new(
        set: &'a DaemonSet,
        hash: &'a str,
        nodes: &[Arc<Node>],
        pods: &[Arc<PodView>],
        now: Timestamp,
    ) -> Self {
        let mut by_node: BTreeMap<&str, Vec<Arc<PodView>>> = BTreeMap::new();
        // A finished, terminating pod only waits for its finalizers.
        let is_done = |pod: &PodView| is_finished(pod) && pod.metadata.deletion_timestamp.is_some();
        for pod in pods.iter().filter(|pod| !is_done(pod)) {
            by_node.entry(target_node(pod)).or_default().push(pod.clone());
        }
        let placement = Placement::of(&set.template().spec.unwrap_or_default());
        let on_node = |node: &Arc<Node>| {
            let name = node.metadata.name.clone().unwrap_or_default();
            let mut pods = by_node.remove(name.as_str()).unwrap_or_default();
            pods.sort_by_key(|pod| {
                (node_of(pod).is_empty(), created(pod), pod.metadata.name.clone())
            });
            NodePods { fit: placement.fit(node), node: name, pods }
        };
        let node_pods = nodes.iter().map(on_node).collect();
        // Ignore adopted pods without a target node.
        by_node.remove("");
        let strays = by_node.into_values().flatten().filter(|pod| node_of(pod).is_empty());
        let strays = strays.collect();
        Self { set, hash, node_pods, strays, now }
    }

    pub(crate) fn min_ready_seconds(&self) -> i32 {
        self.set.spec.min_ready_seconds.unwrap_or(0)
    }

    pub(crate) fn is_available(&self, pod: &PodView) -> bool {
        is_available(pod, self.min_ready_seconds(), self.now)
    }

    pub(crate) fn is_updated(&self, pod: &PodView) -> bool {
        is_updated(pod, self.set, self.hash)
    }
}

/// `wait` is the remaining backoff before a node's failed pod is replaced.
pub(crate) fn plan(view: &View<'_>, wait: impl Fn(&str) -> Option<Duration>) -> Steps {
    let strays = view.strays.iter().filter(|pod| stays(pod)).cloned();
    let mut steps = Steps { delete: strays.collect(), ..Steps::default() };
    let surges = rolling::surges(view.set);
    for on_node in &view.node_pods {
        match on_node.fit {
            Fit::ShouldRun if on_node.pods.is_empty() => steps.create.push(on_node.node.clone()),
            Fit::MustStop => {
                steps.delete.extend(on_node.pods.iter().filter(|pod| stays(pod)).cloned());
            }
            Fit::ShouldRun | Fit::MayContinue => keep_one(view, on_node, surges, &wait, &mut steps),
        }
    }
    // A rollout proceeds only when nothing else is pending.
    if steps.create.is_empty() && steps.delete.is_empty() {
        rolling::roll(view, &mut steps);
    }
    steps.create.truncate(limits::BURST_DAEMONS);
    steps.delete.truncate(limits::BURST_DAEMONS);
    steps
}

fn stays(pod: &PodView) -> bool {
    pod.metadata.deletion_timestamp.is_none()
}

/// Deletes a node's finished and surplus pods.
fn keep_one(
    view: &View<'_>,
    on_node: &NodePods,
    surges: bool,
    wait: &impl Fn(&str) -> Option<Duration>,
    steps: &mut Steps,
) {
    let (mut running, mut must_wait) = (Vec::new(), false);
    for pod in on_node.pods.iter().filter(|pod| stays(pod)) {
        let left = (phase_of(pod) == "Failed").then(|| wait(&on_node.node)).flatten();
        if let Some(left) = left {
            must_wait = true;
            steps.requeue_after = Some(steps.requeue_after.map_or(left, |other| other.min(left)));
        } else if is_finished(pod) {
            steps.delete.push(pod.clone());
            steps.ended.push((on_node.node.clone(), pod.clone()));
        } else {
            running.push(pod.clone());
        }
    }
    if !surges {
        steps.delete.extend(running.into_iter().skip(1));
        return;
    }
    if running.is_empty() && on_node.fit == Fit::ShouldRun && !must_wait {
        steps.create.push(on_node.node.clone());
    }
    if running.len() < 2 {
        return;
    }
    // One of each template may stay while the new one gets ready.
    let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| view.is_updated(pod));
    let is_replaced = new
        .first()
        .zip(old.first())
        .is_some_and(|(new, old)| !is_ready(old) || view.is_available(new));
    steps.delete.extend(new.into_iter().skip(1));
    steps.delete.extend(old.into_iter().skip(usize::from(!is_replaced)));
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
