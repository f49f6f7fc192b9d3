//! The RollingUpdate strategy, within `maxSurge` and `maxUnavailable`. Unavailable old pods are
//! removed first, since that costs no availability.

use super::plan::SyncContext;
use super::rounding::{max_surge, max_unavailable};
use super::set::{Set, sum};

/// One sync of a rolling update.
pub(crate) fn roll(ctx: &mut SyncContext) {
    let Some(newest) = ctx.sets.newest.clone() else {
        let replicas = new_set_replicas(ctx, 0);
        return ctx.create(replicas);
    };
    ctx.adjust_newest();
    let newest = ctx.sets.newest.clone().unwrap_or(newest);
    if reconcile_newest(ctx, &newest) || reconcile_old(ctx, &newest) {
        return ctx.finish();
    }
    ctx.clean_if_complete();
    ctx.finish();
}

/// The replicas that the new set may have, given its `present` ones.
fn new_set_replicas(ctx: &SyncContext, present: i32) -> i32 {
    let replicas = ctx.replicas();
    let total = sum(&ctx.sets.all(), |set| set.replicas);
    let most = replicas.saturating_add(max_surge(&ctx.deployment));
    if total >= most {
        return present;
    }
    present + (most - total).min(replicas - present)
}

fn reconcile_newest(ctx: &mut SyncContext, newest: &Set) -> bool {
    let replicas = ctx.replicas();
    let to = match newest.replicas.cmp(&replicas) {
        std::cmp::Ordering::Equal => return false,
        std::cmp::Ordering::Greater => replicas,
        std::cmp::Ordering::Less => new_set_replicas(ctx, newest.replicas),
    };
    if to == newest.replicas {
        return false;
    }
    ctx.scale(newest, to);
    true
}

fn reconcile_old(ctx: &mut SyncContext, newest: &Set) -> bool {
    let mut old = ctx.sets.old.clone();
    if sum(&old, |set| set.replicas) == 0 {
        return false;
    }
    let before: Vec<i32> = old.iter().map(|set| set.replicas).collect();
    let minimum = ctx.replicas() - max_unavailable(&ctx.deployment);
    let total = sum(&ctx.sets.all(), |set| set.replicas);
    let new_unavailable = newest.replicas - newest.available;
    let spare = (total - minimum).saturating_sub(new_unavailable);
    if spare <= 0 {
        return false;
    }
    drop_unavailable(&mut old, spare);
    // A set that was just scaled down still counts the pods that it is about to delete.
    let available = sum(&ctx.sets.all(), |set| set.available.min(set.replicas));
    drop_available(&mut old, available - minimum);
    let mut shrunk = false;
    for (set, was) in old.iter().zip(before) {
        if set.replicas != was {
            shrunk = true;
            let original = Set { replicas: was, ..set.clone() };
            ctx.scale(&original, set.replicas);
        }
    }
    shrunk
}

/// Removes up to `spare` unavailable replicas, from the oldest set first.
fn drop_unavailable(old: &mut [Set], mut spare: i32) {
    for set in old {
        let drop = (set.replicas - set.available).clamp(0, spare.max(0));
        set.replicas -= drop;
        spare -= drop;
    }
}

/// Removes up to `spare` replicas, from the oldest set first.
fn drop_available(old: &mut [Set], mut spare: i32) {
    for set in old {
        let drop = set.replicas.min(spare.max(0));
        set.replicas -= drop;
        spare -= drop;
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;
    use serde_json::json;

    use super::super::plan::{RolloutStep, plan};
    use super::*;
    use crate::testing::at;

    #[test]
    fn pods_that_a_shrunk_set_still_reports_do_not_count_as_available() {
        let deployment: Deployment = serde_json::from_value(json!({
            "metadata": {"name": "web"},
            "spec": {"replicas": 5, "selector": {}, "template": {}, "strategy": {
                "type": "RollingUpdate", "rollingUpdate": {"maxSurge": 3, "maxUnavailable": 2}}}}))
        .unwrap();
        let set = |name: &str, available| Set {
            name: name.to_owned(),
            replicas: 5,
            available,
            is_current_template: name == "new",
            ..Set::default()
        };
        let steps = plan(&deployment, &[set("old", 8), set("new", 0)], at(0));
        let sizes = steps.into_iter().filter_map(|step| match step {
            RolloutStep::Scale { set, to, .. } => Some((set, to)),
            _ => None,
        });
        assert_eq!(sizes.collect::<Vec<_>>(), [("old".to_owned(), 3)]);
    }
}
