//! NodeDeclaredFeatures: a pod goes only to nodes that declare the features it needs.

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::PodInfo;

struct NodeDeclaredFeatures;

/// Applies to pods that need a feature.
pub(crate) fn prepare(pod: &PodInfo, _: &mut Cluster) -> Option<Box<dyn Filter>> {
    (!pod.features.is_empty()).then(|| Box::new(NodeDeclaredFeatures) as Box<dyn Filter>)
}

impl Filter for NodeDeclaredFeatures {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let declared = &view.node(slot).features;
        if view.pod.features.iter().all(|needed| declared.iter().any(|one| one == needed)) {
            Ok(())
        } else {
            Err(Refusal::unresolvable(Plugin::NodeDeclaredFeatures, Reason::Features))
        }
    }
}
