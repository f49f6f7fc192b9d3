//! NodeName: restricts a pod to its `spec.nodeName`. Such pods are already bound, so they rarely
//! reach the scheduler.

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::PodInfo;

struct NodeName;

/// Applies to pods that name a node.
pub(crate) fn prepare(pod: &PodInfo, _: &mut Cluster) -> Option<Box<dyn Filter>> {
    pod.node_name.as_ref().map(|_| Box::new(NodeName) as Box<dyn Filter>)
}

impl Filter for NodeName {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        if view.pod.node_name.as_deref() == Some(view.node(slot).name.as_str()) {
            Ok(())
        } else {
            Err(Refusal::unresolvable(Plugin::NodeName, Reason::NodeName))
        }
    }
}
