//! One scheduling cycle: filters and scores nodes for a pod, and falls back to preemption.
//!
//! In a large cluster, filtering stops once enough nodes are feasible, and the next cycle starts at
//! another node.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::advice::Advice;
use crate::check::Check;
use crate::cluster::{Cluster, Slot};
use crate::framework::{Plugin, PluginSet, Reason, Refusal, View, histogram, texts_of};
use crate::limits;
use crate::plugins::{dynamic_resources, node_volume_limits, scores_of, volume_binding};
use crate::pod::PodInfo;
use crate::preemption::{self, NoRoom, Preemption, make_room};

/// Why a pod is unschedulable.
#[derive(Clone, Debug)]
pub(crate) struct Unschedulable {
    /// The text of the event and of the condition, as kube-scheduler words it.
    pub(crate) message: String,
    /// The rejecting plugins, whose events may requeue the pod.
    pub(crate) plugins: PluginSet,
    /// What happens to the pod next.
    pub(crate) next: Next,
}

/// What happens to an unschedulable pod.
#[derive(Clone, Debug)]
pub(crate) enum Next {
    /// It waits, and keeps any nomination.
    Wait,
    /// It waits, and its nomination is cleared.
    WaitAnywhere,
    /// A filter has failed. It is tried again after a backoff, and its nomination is cleared.
    Retry,
    /// It preempts other pods.
    Preempt(Preemption),
}

/// The plugins' proposal for extenders. Nothing is reserved.
pub(crate) fn propose(
    pod: &PodInfo,
    cluster: &mut Cluster,
    random: &mut dyn FnMut(u64) -> u64,
) -> Advice {
    let mut advice = Advice::default();
    if cluster.order().is_empty() {
        return advice;
    }
    let mut check = Check::prepare(pod, cluster);
    // The decision meets the same failure, and reports it.
    let Ok((mut feasible, refusals)) = find_feasible(&mut check, cluster, None) else {
        return advice;
    };
    feasible.extend(nominated(&mut check, cluster, None));
    if feasible.is_empty() {
        advice.victims = preemption::propose(&mut check, cluster, &refusals, random);
    }
    advice.feasible = feasible.iter().map(|slot| (cluster.node(*slot).name.clone(), 0)).collect();
    advice
}

/// Schedules `pod` and records the result in the cache immediately.
pub(crate) fn decide(
    pod: &Arc<PodInfo>,
    cluster: &mut Cluster,
    advice: Option<&Advice>,
    random: &mut dyn FnMut(u64) -> u64,
) -> Result<String, Unschedulable> {
    let decision = schedule(pod, cluster, advice, random);
    match &decision {
        Ok(node) => {
            let volumes = volume_binding::decide(pod, cluster, node)
                .filter(|_| pod.profile.filters_with("VolumeBinding"));
            cluster.assume(pod.clone(), node);
            cluster.storage.reserve(&pod.uid, volumes);
            dynamic_resources::reserve(pod, cluster, node);
        }
        Err(Unschedulable { next: Next::Wait, .. }) => {}
        Err(Unschedulable { next: Next::WaitAnywhere | Next::Retry, .. }) => {
            cluster.release(&pod.uid);
        }
        Err(Unschedulable { next: Next::Preempt(plan), .. }) => {
            plan.victims.iter().for_each(|one| cluster.expect_end(&one.uid));
            for other in &plan.displaced {
                cluster.release(&other.uid);
            }
            cluster.promise(pod.clone(), &plan.node);
        }
    }
    decision
}

/// Chooses a node for `pod`. `random(n)` draws a number below n, to break ties.
fn schedule(
    pod: &PodInfo,
    cluster: &mut Cluster,
    advice: Option<&Advice>,
    random: &mut dyn FnMut(u64) -> u64,
) -> Result<String, Unschedulable> {
    if cluster.order().is_empty() {
        return Err(Unschedulable {
            message: "no nodes available to schedule pods".to_owned(),
            plugins: PluginSet::default(),
            next: Next::Wait,
        });
    }
    let mut check = Check::prepare(pod, cluster);
    // Try the nominated node first.
    if let Some(slot) = nominated(&mut check, cluster, advice) {
        return Ok(cluster.node(slot).name.clone());
    }
    let (feasible, refusals) = find_feasible(&mut check, cluster, advice)?;
    let chosen = match feasible.as_slice() {
        [] => return Err(post_filter(&mut check, cluster, &refusals, advice, random)),
        [only] => *only,
        _ => select_host(pod, cluster, &feasible, advice, random),
    };
    Ok(cluster.node(chosen).name.clone())
}

/// Whether the filters and the extenders accept a node.
fn accept(
    check: &mut Check<'_>,
    cluster: &Cluster,
    slot: Slot,
    advice: Option<&Advice>,
) -> Result<(), Refusal> {
    check.node(cluster, slot)?;
    if advice.is_some_and(|advice| !advice.feasible.contains_key(&cluster.node(slot).name)) {
        return Err(Refusal::unresolvable(Plugin::Extender, Reason::Extender));
    }
    Ok(())
}

/// The pod's nominated node, if it fits there now.
fn nominated(check: &mut Check<'_>, cluster: &Cluster, advice: Option<&Advice>) -> Option<Slot> {
    let slot = cluster.find(cluster.promised(&check.pod.uid)?)?;
    accept(check, cluster, slot, advice).ok().map(|()| slot)
}

/// The feasible nodes, and the others with their refusals.
type Filtered = (Vec<Slot>, Vec<(Slot, Refusal)>);

/// The nodes that pass all filters, until enough are found or a filter fails.
fn find_feasible(
    check: &mut Check<'_>,
    cluster: &mut Cluster,
    advice: Option<&Advice>,
) -> Result<Filtered, Unschedulable> {
    // A DaemonSet pod names its node, so the others need not be evaluated.
    let pod = check.pod;
    if let Some([name]) = pod.required_nodes.as_ref().and_then(|nodes| nodes.names()).as_deref()
        && let Some(slot) = cluster.find(name)
        && accept(check, cluster, slot, advice).is_ok()
    {
        return Ok((vec![slot], Vec::new()));
    }
    let all = cluster.order().len();
    let wanted = nodes_to_find(all, pod.profile.percentage);
    let start = cluster.next_start % all;
    let mut feasible = Vec::with_capacity(wanted);
    let mut refusals = Vec::new();
    let mut has_failed = false;
    let order = std::mem::take(&mut *cluster.order_mut());
    for step in 0..all {
        let slot = order[(start + step) % all];
        match accept(check, cluster, slot, advice) {
            Ok(()) => feasible.push(slot),
            Err(Refusal { reason: Reason::Failed, .. }) => has_failed = true,
            Err(refusal) => refusals.push((slot, refusal)),
        }
        if has_failed || feasible.len() >= wanted {
            break;
        }
    }
    let looked_at = feasible.len() + refusals.len();
    *cluster.order_mut() = order;
    cluster.next_start = (start + looked_at) % all;
    if has_failed {
        let message = check.failure();
        return Err(Unschedulable { message, plugins: PluginSet::default(), next: Next::Retry });
    }
    Ok((feasible, refusals))
}

/// How many feasible nodes are enough: all in small clusters, half and less in larger ones.
fn nodes_to_find(all: usize, percentage: usize) -> usize {
    if all < limits::NODES_TO_FIND_MIN {
        return all;
    }
    let percent =
        if percentage > 0 { percentage } else { 50_usize.saturating_sub(all / 125).max(5) };
    (all * percent / 100).max(limits::NODES_TO_FIND_MIN)
}

/// The node of the highest weighted score; one of them at random if several have it.
fn select_host(
    pod: &PodInfo,
    cluster: &mut Cluster,
    feasible: &[Slot],
    advice: Option<&Advice>,
    random: &mut dyn FnMut(u64) -> u64,
) -> Slot {
    let scores: Vec<_> = scores_of(&pod.profile)
        .filter_map(|(weight, prepare)| Some((weight, prepare(pod, cluster, feasible)?)))
        .collect();
    let view = View { pod, cluster, imagined: None };
    let advised = |slot: &Slot| advice?.feasible.get(&view.node(*slot).name).copied();
    let mut totals: Vec<i64> = feasible.iter().map(|slot| advised(slot).unwrap_or(0)).collect();
    let mut column = vec![0_i64; feasible.len()];
    for (weight, plugin) in scores {
        for (score, slot) in column.iter_mut().zip(feasible) {
            *score = plugin.score(view, *slot);
        }
        plugin.normalize(&mut column);
        for (total, score) in totals.iter_mut().zip(&column) {
            *total = total.saturating_add(score * weight);
        }
    }
    let highest = totals.iter().copied().max().unwrap_or(0);
    let winners: Vec<Slot> = feasible
        .iter()
        .zip(&totals)
        .filter(|(_, total)| **total == highest)
        .map(|(slot, _)| *slot)
        .collect();
    winners[random(winners.len() as u64) as usize]
}

/// Tries preemption, and builds kube-scheduler's message from the rejections.
fn post_filter(
    check: &mut Check<'_>,
    cluster: &Cluster,
    refusals: &[(Slot, Refusal)],
    advice: Option<&Advice>,
    random: &mut dyn FnMut(u64) -> u64,
) -> Unschedulable {
    let all = refusals.len();
    let mut plugins = PluginSet::default();
    let mut reasons: BTreeMap<Reason, usize> = BTreeMap::new();
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for (slot, refusal) in refusals {
        plugins.insert(refusal.plugin);
        let rejected = advice.and_then(|advice| advice.rejected.get(&cluster.node(*slot).name));
        let no_driver = || node_volume_limits::explain(*refusal, check.pod, cluster, *slot);
        match rejected.cloned().or_else(no_driver) {
            Some(text) => *counts.entry(text).or_default() += 1,
            None => *reasons.entry(refusal.reason).or_default() += 1,
        }
    }
    for (reason, count) in reasons {
        for text in texts_of(reason, check.pod) {
            *counts.entry(text).or_default() += count;
        }
    }
    let reasons = histogram(counts.iter().map(|(text, count)| (text.as_str(), *count)));
    let reasons = check.error().unwrap_or(&reasons);
    let mut message = format!("0/{all} nodes are available: {reasons}.");
    if !check.pod.profile.preempts {
        return Unschedulable { message, plugins, next: Next::Wait };
    }
    let next = match make_room(check, cluster, refusals, advice, random) {
        Ok(plan) => Next::Preempt(plan),
        Err(NoRoom { message: why, is_final }) => {
            message.push_str(" no new claims to deallocate, preemption: ");
            message.push_str(&why);
            if is_final { Next::WaitAnywhere } else { Next::Wait }
        }
    };
    Unschedulable { message, plugins, next }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, node, pod};
    use serde_json::json;

    #[test]
    fn the_failure_message_has_filter_and_preemption_reasons() {
        let tainted = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]});
        let small = || json!({"allocatable": {"cpu": "1", "pods": "9"}});
        let mut world = World::of(&[node("a", tainted), node("b", small()), node("c", small())]);
        for name in ["b", "c"] {
            world
                .cluster
                .place(pod(&format!("on-{name}"), json!({"requests": {"cpu": "1"}})), name);
        }
        assert_eq!(
            world.place(&pod("p", json!({"requests": {"cpu": "1"}}))).unwrap_err(),
            "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu. \
             no new claims to deallocate, preemption: 0/3 nodes are available: \
             1 Preemption is not helpful for scheduling, \
             2 No preemption victims found for incoming pod."
        );
    }

    #[test]
    fn no_nodes_at_all() {
        let refused = World::of(&[]).place(&pod("p", json!({}))).unwrap_err();
        assert_eq!(refused, "no nodes available to schedule pods");
    }

    #[test]
    fn how_many_nodes_are_enough() {
        for (all, enough) in
            [(3, 3), (99, 99), (100, 100), (200, 100), (1_000, 420), (5_000, 500), (10_000, 500)]
        {
            assert_eq!(nodes_to_find(all, 0), enough, "{all}");
        }
    }

    #[test]
    fn the_search_begins_where_the_last_one_ended() {
        let nodes: Vec<_> =
            (0..300).map(|number| node(&format!("n{number:03}"), json!({}))).collect();
        let mut world = World::of(&nodes);
        for round in 0..3 {
            world.place(&pod(&format!("p{round}"), json!({}))).unwrap();
        }
        assert_eq!(world.cluster.next_start, 3 * nodes_to_find(300, 0) % 300);
    }

    #[test]
    fn a_cordoned_node_takes_no_new_pods_and_keeps_its_old_ones() {
        let mut world =
            World::of(&[node("w1", json!({})), node("w2", json!({})), node("w3", json!({}))]);
        world.cluster.place(pod("old", json!({})), "w3");
        world.cordon("w3");
        for number in 0..9 {
            let placed = world.place(&pod(&format!("p{number}"), json!({}))).unwrap();
            assert_ne!(placed, "w3");
        }
        assert!(world.cluster.holds("uid-old"));
    }
}
