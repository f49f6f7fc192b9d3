//! The pods of this node as they were last seen and reported, for all but their workers.
//!
//! Must not know: who asks. A newcomer's trap: it is a copy for readers; workers never read it.

pub(crate) mod addons;
pub(crate) mod mirrors;
pub(crate) mod reported;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kijabi_client::well_known::MIRROR;
use parking_lot::Mutex;

use self::addons::Addons;
use self::mirrors::Mirrors;
use self::reported::with_status;

/// Pods by uid.
#[derive(Debug, Default)]
pub struct Known {
    pods: Mutex<BTreeMap<String, Noted>>,
    probes: Mutex<BTreeMap<String, ProbeCounts>>,
    /// The pods that have no worker.
    pub(crate) addons: Addons,
    pub(crate) mirrors: Mirrors,
}

/// A pod as it was watched, and its latest status. Most are never read, so readers join the two.
type Noted = (Arc<Pod>, Option<Arc<PodStatus>>);

/// How often a pod's probes ran, by container name, probe type and success.
type ProbeCounts = BTreeMap<(String, &'static str, bool), u64>;

impl Known {
    /// Notes a pod's newest state.
    pub(crate) fn note(&self, uid: &str, pod: Arc<Pod>, status: Option<Arc<PodStatus>>) {
        self.pods.lock().insert(uid.to_owned(), (pod, status));
    }

    /// Forgets a pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.pods.lock().remove(uid);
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

    /// All pods.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        let all: Vec<Noted> = self.pods.lock().values().cloned().collect();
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
        let pods = self.pods.lock();
        pods.values()
            .filter(|(pod, _)| {
                pod.metadata.namespace.as_deref() == Some(namespace)
                    && pod.metadata.name.as_deref() == Some(name)
            })
            .max_by_key(|(pod, _)| pod.metadata.creation_timestamp.as_ref().map(|it| it.0))
            .map(|(pod, status)| with_status(pod, status.as_deref()))
    }
}
