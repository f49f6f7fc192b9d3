//! This node's `kube-proxy` and `coredns` pods, for which the agent stands in.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kijabi_network::dns::POD_IMAGE;
use kube::ResourceExt as _;
use tokio::sync::watch;

use crate::api::PodChange;
use crate::pod_spec::app_containers;
use crate::pod_state::is_mirror;

pub(crate) const NAMESPACE: &str = "kube-system";
/// The name of the service proxy's container and log.
pub const PROXY: &str = "kube-proxy";
/// The name of the DNS server's container and log.
pub const DNS: &str = kijabi_network::dns::POD_CONTAINER;

/// Whether the agent stands in for this pod's container. With any other image it is an ordinary pod.
pub(crate) fn is_addon(pod: &Pod) -> bool {
    let [container] = app_containers(pod) else { return false };
    pod.metadata.namespace.as_deref() == Some(NAMESPACE)
        && container.image.as_deref() == Some(POD_IMAGE)
        && [PROXY, DNS].contains(&container.name.as_str())
        && !is_mirror(pod)
}

/// This node's add-on pods as the pod watch shows them, by UID.
#[derive(Debug, Default)]
pub(crate) struct Addons(pub(crate) watch::Sender<BTreeMap<Option<String>, Arc<Pod>>>);

impl Addons {
    pub(crate) fn observe(&self, change: &PodChange) {
        let entry = |pod: &Pod| (pod.uid(), Arc::new(pod.clone()));
        self.0.send_if_modified(|pods| match change {
            PodChange::Listed(all) => {
                *pods = all.iter().filter(|it| is_addon(it)).map(entry).collect();
                true
            }
            PodChange::Applied(pod) if is_addon(pod) => {
                pods.extend([entry(pod)]);
                true
            }
            PodChange::Applied(pod) | PodChange::Deleted(pod) => {
                pods.remove(&pod.metadata.uid).is_some()
            }
        });
    }

    pub(crate) fn all(&self) -> Vec<Arc<Pod>> {
        self.0.borrow().values().cloned().collect()
    }

    pub(crate) fn find(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let pods = self.0.borrow();
        pods.values().find(|it| namespace == NAMESPACE && it.name_any() == name).cloned()
    }
}
