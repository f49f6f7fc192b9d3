//! Rolling updates of a DaemonSet, within `maxUnavailable` and `maxSurge`. An unavailable old pod
//! may be replaced at any time, but counts against `maxUnavailable`.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, RollingUpdateDaemonSet};
use kijabi_client::pod_view::PodView;

use super::placement::Fit;
use super::plan::{Spot, Steps, View};
use crate::portion::portion;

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
    rolling.max_surge.as_ref().map_or(0, |surge| portion(surge, nodes, true))
}

/// (maxSurge, maxUnavailable) in nodes. If both are zero, one node may be unavailable.
fn fenceposts(rolling: &RollingUpdateDaemonSet, nodes: i32) -> (usize, usize) {
    let unavailable =
        rolling.max_unavailable.as_ref().map_or(1, |number| portion(number, nodes, true));
    let (surge, unavailable) = (surge(rolling, nodes).max(0), unavailable.max(0));
    let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
    (surge as usize, unavailable as usize)
}

/// A new pod and an old one.
type Pair = (Option<Arc<PodView>>, Option<Arc<PodView>>);

/// A node's non-terminating pods; `None` if it has more than one new or old pod.
fn pair(view: &View<'_>, spot: &Spot) -> Option<Pair> {
    let staying = spot.pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    let (new, old): (Vec<_>, Vec<_>) = staying.cloned().partition(|pod| view.is_updated(pod));
    (new.len() < 2 && old.len() < 2).then(|| (new.into_iter().next(), old.into_iter().next()))
}

/// One pass of a rollout.
pub(crate) fn roll(view: &View<'_>, steps: &mut Steps) {
    let Some(rolling) = rolling(view.set) else { return };
    let wanted = view.spots.iter().filter(|spot| spot.fit == Fit::Runs).count();
    let (surge, unavailable) = fenceposts(&rolling, i32::try_from(wanted).unwrap_or(i32::MAX));
    let spots = view.spots.iter().filter(|spot| spot.fit == Fit::Runs || !spot.pods.is_empty());
    if surge == 0 {
        replace(view, spots, unavailable, steps);
    } else {
        add(view, spots, surge, steps);
    }
}

/// Without surge: deletes old pods, and the next sync creates new ones.
fn replace<'a>(
    view: &View<'_>,
    spots: impl Iterator<Item = &'a Spot>,
    max_unavailable: usize,
    steps: &mut Steps,
) {
    let (mut unavailable, mut candidates) = (0, Vec::new());
    for spot in spots {
        match pair(view, spot) {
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
    spots: impl Iterator<Item = &'a Spot>,
    max_surge: usize,
    steps: &mut Steps,
) {
    let (mut surging, mut candidates) = (0, Vec::new());
    for spot in spots {
        match pair(view, spot) {
            Some((_, None)) => {}
            // On a node that takes no new pods, the old one goes without a successor.
            Some((None, Some(old))) if spot.fit != Fit::Runs => steps.delete.push(old),
            Some((None, Some(old))) if view.is_available(&old) => candidates.push(&spot.node),
            Some((None, Some(_))) => steps.create.push(spot.node.clone()),
            Some((Some(new), Some(old))) if view.is_available(&new) => steps.delete.push(old),
            _ => surging += 1,
        }
    }
    candidates.truncate(max_surge.saturating_sub(surging));
    steps.create.extend(candidates.into_iter().cloned());
}
