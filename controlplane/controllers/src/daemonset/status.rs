//! Computes a DaemonSet's status. If a node has several pods, the oldest counts.

use k8s_openapi::api::apps::v1::DaemonSetStatus;

use super::placement::Fit;
use super::plan::View;
use crate::pods::is_ready;

/// `observedGeneration` advances only if `has_acted`.
pub(crate) fn status(view: &View<'_>, has_acted: bool) -> DaemonSetStatus {
    let before = view.set.status.clone().unwrap_or_default();
    let (mut desired, mut current, mut misscheduled) = (0, 0, 0);
    let (mut ready, mut available, mut updated) = (0, 0, 0);
    for on_node in &view.node_pods {
        let oldest = on_node.pods.first();
        if on_node.fit != Fit::ShouldRun {
            misscheduled += i32::from(oldest.is_some());
            continue;
        }
        desired += 1;
        let Some(pod) = oldest else { continue };
        current += 1;
        ready += i32::from(is_ready(pod));
        available += i32::from(view.is_available(pod));
        updated += i32::from(view.is_updated(pod));
    }
    let some = |count: i32| (count != 0).then_some(count);
    DaemonSetStatus {
        current_number_scheduled: current,
        desired_number_scheduled: desired,
        number_available: some(available),
        number_misscheduled: misscheduled,
        number_ready: ready,
        number_unavailable: some(desired - available),
        observed_generation: if has_acted {
            view.set.metadata.generation
        } else {
            before.observed_generation
        },
        updated_number_scheduled: some(updated),
        collision_count: before.collision_count,
        conditions: before.conditions,
    }
}
