//! Scales a Deployment without advancing its rollout. In mid-rollout the sets scale proportionally,
//! so that a bad new version does not get all the added pods.

use super::plan::SyncContext;
use super::revision::{DESIRED_REPLICAS, MAX_REPLICAS, written};
use super::rounding::{is_rolling, max_surge, proportion};
use super::set::{Set, sum};

/// Whether the number of replicas changed since the sets were last scaled.
pub(crate) fn is_scaling_event(ctx: &SyncContext) -> bool {
    let replicas = ctx.replicas();
    let all = ctx.sets.all();
    all.iter()
        .filter(|set| set.replicas > 0)
        .any(|set| written(&set.annotations, DESIRED_REPLICAS).is_some_and(|was| was != replicas))
}

/// Brings the sets' sizes in line with the number of replicas.
pub(crate) fn scale(ctx: &mut SyncContext) {
    let replicas = ctx.replicas();
    if let Some(set) = active_or_latest(ctx) {
        if set.replicas != replicas {
            ctx.scale(&set, replicas);
        }
        return;
    }
    if is_saturated(ctx) {
        let active: Vec<Set> =
            ctx.sets.old.iter().filter(|set| set.replicas > 0).cloned().collect();
        for set in active {
            ctx.scale(&set, 0);
        }
        return;
    }
    if is_rolling(&ctx.deployment) {
        distribute(ctx);
    }
}

/// The only set with pods; if none has any, the newest or else the youngest.
fn active_or_latest(ctx: &SyncContext) -> Option<Set> {
    let all = ctx.sets.all();
    let mut active = all.iter().filter(|set| set.replicas > 0);
    match (active.next(), active.next()) {
        (None, _) => ctx.sets.newest.as_ref().or(ctx.sets.old.last()).cloned(),
        (only, None) => only.cloned(),
        _ => None,
    }
}

/// Whether the newest set has all the pods wanted, and they are available.
fn is_saturated(ctx: &SyncContext) -> bool {
    let replicas = ctx.replicas();
    ctx.sets.newest.as_ref().is_some_and(|newest| {
        newest.replicas == replicas
            && written(&newest.annotations, DESIRED_REPLICAS) == Some(replicas)
            && newest.available == replicas
    })
}

/// Distributes the difference in proportion to size. The largest set gets the remainder.
fn distribute(ctx: &mut SyncContext) {
    let replicas = ctx.replicas();
    let mut sets: Vec<Set> = ctx.sets.all().into_iter().filter(|set| set.replicas > 0).collect();
    let total = sum(&sets, |set| set.replicas);
    let allowed =
        if replicas > 0 { replicas.saturating_add(max_surge(&ctx.deployment)) } else { 0 };
    let to_add = allowed - total;
    // The largest first; between equals the younger one grows and the older one shrinks.
    sets.sort_by(|one, other| {
        let age = one.age_key().cmp(&other.age_key());
        other.replicas.cmp(&one.replicas).then(if to_add > 0 { age.reverse() } else { age })
    });
    let status_replicas =
        ctx.deployment.status.as_ref().and_then(|status| status.replicas).unwrap_or(0);
    let mut added = 0_i32;
    let mut sizes = Vec::with_capacity(sets.len());
    for set in &sets {
        let before = written(&set.annotations, MAX_REPLICAS)
            .filter(|max| *max > 0)
            .unwrap_or(status_replicas);
        let share = proportion(set, &ctx.deployment, before, to_add, added);
        added = added.saturating_add(share);
        sizes.push(set.replicas.saturating_add(share).max(0));
    }
    if let Some(first) = sizes.first_mut() {
        *first = first.saturating_add(to_add.saturating_sub(added)).max(0);
    }
    for (set, size) in sets.iter().zip(sizes) {
        ctx.scale(set, size);
    }
}
