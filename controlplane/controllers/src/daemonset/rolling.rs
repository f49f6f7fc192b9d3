//! Rolling updates of a DaemonSet, within `maxUnavailable` and `maxSurge`. An unavailable old pod
//! may be replaced at any time, but counts against `maxUnavailable`.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, RollingUpdateDaemonSet};
use kijabi_client::pod_view::PodView;

use super::placement::Fit;
use super::plan::{NodePods, Steps, View};
use crate::int_or_percent::int_or_percent;

fn rolling(set: &DaemonSet) -> Option<RollingUpdateDaemonSet> {
    let strategy = set.spec.update_strategy.as_ref()?;
    if strategy.type_.as_deref() != Some("RollingUpdate") {
        return None;
    }
    Some(strategy.rolling_update.clone().unwrap_or_default())
}

/// Whether a node may have the new pod beside the old one for a while.
pub(crate) fn surges(set: &DaemonSet) -> bool {
    rolling(set).is_some_and(|rolling| surge(&rolling, 1) > 0)
}

fn surge(rolling: &RollingUpdateDaemonSet, nodes: i32) -> i32 {
    rolling.max_surge.as_ref().map_or(0, |surge| int_or_percent(surge, nodes, true))
}

/// (maxSurge, maxUnavailable) in nodes. If both are zero, one node may be unavailable.
fn fenceposts(rolling: &RollingUpdateDaemonSet, nodes: i32) -> (usize, usize) {
    let unavailable =
        rolling.max_unavailable.as_ref().map_or(1, |number| int_or_percent(number, nodes, true));
    let (surge, unavailable) = (surge(rolling, nodes).max(0), unavailable.max(0));
    let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
    (surge as usize, unavailable as usize)
}

/// A new pod and an old one.
type Pair = (Option<Arc<PodView>>, Option<Arc<PodView>>);

/// A node's non-terminating pods; `None` if it has more than one new or old pod.
fn pair(view: &View<'_>, on_node: &NodePods) -> Option<Pair> {
    let staying = on_node.pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    let (new, old): (Vec<_>, Vec<_>) = staying.cloned().partition(|pod| view.is_updated(pod));
    (new.len() < 2 && old.len() < 2).then(|| (new.into_iter().next(), old.into_iter().next()))
}

/// One sync of a rollout.
pub(crate) fn roll(view: &View<'_>, steps: &mut Steps) {
    let Some(rolling) = rolling(view.set) else { return };
    let wanted = view.node_pods.iter().filter(|on_node| on_node.fit == Fit::ShouldRun).count();
    let (surge, unavailable) = fenceposts(&rolling, i32::try_from(wanted).unwrap_or(i32::MAX));
    let node_pods = view
        .node_pods
        .iter()
        .filter(|on_node| on_node.fit == Fit::ShouldRun || !on_node.pods.is_empty());
    if surge == 0 {
        replace(view, node_pods, unavailable, steps);
    } else {
        add(view, node_pods, surge, steps);
    }
}

/// Without surge: deletes old pods, and the next sync creates new ones.
fn replace<'a>(
    view: &View<'_>,
    node_pods: impl Iterator<Item = &'a NodePods>,
    max_unavailable: usize,
    steps: &mut Steps,
) {
    let (mut unavailable, mut candidates) = (0, Vec::new());
    for on_node in node_pods {
        match pair(view, on_node) {
            Some((None, Some(old))) if view.is_available(&old) => candidates.push(old),
            Some((None, Some(old))) => {
                unavailable += 1;
                steps.delete.push(old);
            }
            Some((Some(new), None)) if view.is_available(&new) => {}
            _ => unavailable += 1,
        }
    }
    candidates.truncate(max_unavailable.saturating_sub(unavailable));
    steps.delete.extend(candidates);
}

/// With surge: creates new pods, and deletes the old ones once those are available.
fn add<'a>(
    view: &View<'_>,
    node_pods: impl Iterator<Item = &'a NodePods>,
    max_surge: usize,
    steps: &mut Steps,
) {
    let (mut surging, mut candidates) = (0, Vec::new());
    for on_node in node_pods {
        match pair(view, on_node) {
            Some((_, None)) => {}
            // On a node that takes no new pods, the old one goes without a successor.
            Some((None, Some(old))) if on_node.fit != Fit::ShouldRun => steps.delete.push(old),
            Some((None, Some(old))) if view.is_available(&old) => candidates.push(&on_node.node),
            Some((None, Some(_))) => steps.create.push(on_node.node.clone()),
            Some((Some(new), Some(old))) if view.is_available(&new) => steps.delete.push(old),
            _ => surging += 1,
        }
    }
    candidates.truncate(max_surge.saturating_sub(surging));
    steps.create.extend(candidates.into_iter().cloned());
}
