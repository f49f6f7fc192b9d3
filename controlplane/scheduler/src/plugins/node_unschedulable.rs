//! NodeUnschedulable: rejects cordoned nodes, unless the pod tolerates the taint
//! `node.kubernetes.io/unschedulable`, as DaemonSet pods do.

use kijabi_model::well_known::UNSCHEDULABLE as TAINT;

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::{NO_SCHEDULE, PodInfo};

struct NodeUnschedulable;

/// Applies to pods that do not tolerate cordoned nodes.
pub(crate) fn prepare(pod: &PodInfo, _: &mut Cluster) -> Option<Box<dyn Filter>> {
    (!pod.tolerates(TAINT, "", NO_SCHEDULE)).then(|| Box::new(NodeUnschedulable) as Box<dyn Filter>)
}

impl Filter for NodeUnschedulable {
    fn reads_node_object_only(&self) -> bool {
        true
    }

    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        if view.node(slot).unschedulable {
            Err(Refusal::unresolvable(Plugin::NodeUnschedulable, Reason::Unschedulable))
        } else {
            Ok(())
        }
    }
}
