//! A snapshot of this node's pods and their latest status, like the kubelet's pod manager. The pod
//! workers write it for the rest of the agent.

pub(crate) mod addons;
pub(crate) mod mirrors;
pub(crate) mod reported;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kijabi_model::well_known::MIRROR;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::addons::Addons;
use self::mirrors::Mirrors;
use self::reported::with_status;

/// Pods by uid.
#[derive(Debug, Default)]
pub struct Known {
    pods: watch::Sender<BTreeMap<String, PodEntry>>,
    /// The pods that had a worker after the last list from the API server.
    listed: watch::Sender<Option<Vec<String>>>,
    probes: Mutex<BTreeMap<String, ProbeCounts>>,
    /// The pods that have no worker.
    pub(crate) addons: Addons,
    pub(crate) mirrors: Mirrors,
}

/// A pod as it was watched, and its latest status. Most are never read, so readers join the two.
pub(crate) type PodEntry = (Arc<Pod>, Option<Arc<PodStatus>>);

/// How often a pod's probes ran, by container name, probe type and success.
type ProbeCounts = BTreeMap<(String, &'static str, bool), u64>;

impl Known {
    /// Records a pod's latest state.
    pub(crate) fn note(&self, uid: &str, pod: Arc<Pod>, status: Option<Arc<PodStatus>>) {
        self.pods.send_modify(|all| drop(all.insert(uid.to_owned(), (pod, status))));
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.pods.send_modify(|all| drop(all.remove(uid)));
        self.probes.lock().remove(uid);
    }

    pub(crate) fn count_probe(&self, uid: &str, container: &str, kind: &'static str, good: bool) {
        let mut probes = self.probes.lock();
        *probes
            .entry(uid.to_owned())
            .or_default()
            .entry((container.to_owned(), kind, good))
            .or_default() += 1;
    }

    pub(crate) fn probe_counts(&self, uid: &str) -> ProbeCounts {
        self.probes.lock().get(uid).cloned().unwrap_or_default()
    }

    pub(crate) fn listed(&self, uids: Vec<String>) {
        self.listed.send_replace(Some(uids));
    }

    /// Resolves once a pod that is missing here can be taken for deleted.
    pub(crate) async fn complete(&self) {
        let (mut listed, mut pods) = (self.listed.subscribe(), self.subscribe());
        let uids = listed.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let noted = pods.wait_for(|all| uids.iter().flatten().all(|uid| all.contains_key(uid)));
        // The worker of a pod that is being deleted may never note it.
        let _ = tokio::time::timeout(Duration::from_secs(5), noted).await;
    }

    /// All pods by uid, and their changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, PodEntry>> {
        self.pods.subscribe()
    }

    /// All pods.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        let all: Vec<PodEntry> = self.pods.borrow().values().cloned().collect();
        all.iter().map(|(pod, status)| with_status(pod, status.as_deref())).collect()
    }

    /// The pods that show parts of this process, by the names that a kubelet gives their directories.
    pub(crate) fn without_containers(&self) -> Vec<String> {
        let hash = |pod: Arc<Pod>| pod.metadata.annotations.as_ref()?.get(MIRROR).cloned();
        let hashes = self.mirrors.of_components().into_iter().filter_map(hash);
        // Anybody who creates pods can write the annotation.
        let hashes =
            hashes.filter(|it| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_hexdigit()));
        hashes.chain(self.addons.all().iter().filter_map(|pod| pod.metadata.uid.clone())).collect()
    }

    /// The newest pod of this name.
    pub fn find(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let pods = self.pods.borrow();
        pods.values()
            .filter(|(pod, _)| {
                pod.metadata.namespace.as_deref() == Some(namespace)
                    && pod.metadata.name.as_deref() == Some(name)
            })
            .max_by_key(|(pod, _)| pod.metadata.creation_timestamp.as_ref().map(|it| it.0))
            .map(|(pod, status)| with_status(pod, status.as_deref()))
    }
}
