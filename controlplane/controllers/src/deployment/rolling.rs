//! The RollingUpdate strategy, within `maxSurge` and `maxUnavailable`. Unavailable old pods are
//! removed first, since that costs no availability.

use super::plan::Pass;
use super::rounding::{max_surge, max_unavailable};
use super::set::{Set, sum};

/// One pass of a rolling update.
pub(crate) fn roll(pass: &mut Pass) {
    let Some(newest) = pass.sets.newest.clone() else {
        let replicas = room_for_new(pass, 0);
        return pass.create(replicas);
    };
    pass.adjust_newest();
    let newest = pass.sets.newest.clone().unwrap_or(newest);
    if grow_newest(pass, &newest) || shrink_old(pass, &newest) {
        return pass.finish();
    }
    pass.clean_if_complete();
    pass.finish();
}

/// The replicas that the new set may have, given its `present` ones.
fn room_for_new(pass: &Pass, present: i32) -> i32 {
    let replicas = pass.replicas();
    let total = sum(&pass.sets.all(), |set| set.replicas);
    let most = replicas.saturating_add(max_surge(&pass.deployment));
    if total >= most {
        return present;
    }
    present + (most - total).min(replicas - present)
}

fn grow_newest(pass: &mut Pass, newest: &Set) -> bool {
    let replicas = pass.replicas();
    let to = match newest.replicas.cmp(&replicas) {
        std::cmp::Ordering::Equal => return false,
        std::cmp::Ordering::Greater => replicas,
        std::cmp::Ordering::Less => room_for_new(pass, newest.replicas),
    };
    if to == newest.replicas {
        return false;
    }
    pass.scale(newest, to);
    true
}

fn shrink_old(pass: &mut Pass, newest: &Set) -> bool {
    let mut old = pass.sets.old.clone();
    if sum(&old, |set| set.replicas) == 0 {
        return false;
    }
    let before: Vec<i32> = old.iter().map(|set| set.replicas).collect();
    let minimum = pass.replicas() - max_unavailable(&pass.deployment);
    let total = sum(&pass.sets.all(), |set| set.replicas);
    let new_unavailable = newest.replicas - newest.available;
    let spare = (total - minimum).saturating_sub(new_unavailable);
    if spare <= 0 {
        return false;
    }
    drop_unavailable(&mut old, spare);
    // A set that was just scaled down still counts the pods that it is about to delete.
    let available = sum(&pass.sets.all(), |set| set.available.min(set.replicas));
    drop_available(&mut old, available - minimum);
    let mut shrunk = false;
    for (set, was) in old.iter().zip(before) {
        if set.replicas != was {
            shrunk = true;
            let original = Set { replicas: was, ..set.clone() };
            pass.scale(&original, set.replicas);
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
