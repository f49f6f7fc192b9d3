//! Preemption: chooses a node and the lower-priority victims to evict from it.
//!
//! On each node, all lower-priority pods are removed in simulation and then reprieved one by one,
//! most important first. Those that no longer fit are the victims.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::check::Check;
use crate::cluster::{Cluster, Slot};
use crate::framework::{Reason, Refusal, histogram, texts_of};

use crate::advice::{Advice, Victims};
use crate::pod::PodInfo;

const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";
const NO_VICTIMS: &str = "No preemption victims found for incoming pod";

/// A preemption plan.
#[derive(Clone, Debug)]
pub(crate) struct Preemption {
    /// The nominated node.
    pub(crate) node: String,
    /// The pods to evict.
    pub(crate) victims: Vec<Arc<PodInfo>>,
    /// Lower-priority pods that lose their nomination to this node.
    pub(crate) displaced: Vec<Arc<PodInfo>>,
}

/// Why preemption is not possible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NoRoom {
    /// kube-scheduler's message.
    pub(crate) message: String,
    /// Whether the pod's nomination is cleared.
    pub(crate) is_final: bool,
}

/// A node and the victims that preempting there would need.
struct Candidate {
    slot: Slot,
    /// The most important first.
    victims: Vec<Arc<PodInfo>>,
    /// How many of them violate a PodDisruptionBudget.
    pdb_violations: usize,
}

/// Tries preemption on the nodes whose rejection is resolvable. `random(n)` draws a number below n.
pub(crate) fn make_room(
    check: &mut Check<'_>,
    cluster: &Cluster,
    refusals: &[(Slot, Refusal)],
    advice: Option<&Advice>,
    random: &mut dyn FnMut(u64) -> u64,
) -> Result<Preemption, NoRoom> {
    let not_eligible =
        |why: &str| NoRoom { message: format!("not eligible due to {why}."), is_final: false };
    if !check.pod.preempts {
        return Err(not_eligible("preemptionPolicy=Never"));
    }
    if has_terminating_victims(check.pod, cluster, refusals) {
        return Err(not_eligible("a terminating pod on the nominated node"));
    }
    let hopeful = resolvable_nodes(refusals);
    let (mut found, mut reasons) = candidates(check, cluster, &hopeful, random);
    if let Some(advice) = advice {
        if !found.is_empty() {
            reasons.insert(Reason::Extender.to_string(), found.len());
        }
        found = extender_candidates(advice, check.pod, cluster);
    }
    let best = found.into_iter().min_by_key(|one| (one.pdb_violations, cost(&one.victims)));
    let best = best.ok_or_else(|| {
        let all = refusals.len();
        if all > hopeful.len() {
            reasons.insert(NOT_HELPFUL.to_owned(), all - hopeful.len());
        }
        let reasons = histogram(reasons.iter().map(|(text, count)| (text.as_str(), *count)));
        let message = format!("0/{all} nodes are available: {reasons}.");
        NoRoom { message, is_final: true }
    })?;
    let node = cluster.node(best.slot).name.clone();
    let displaced = cluster.promised_after(check.pod, &node);
    Ok(Preemption { node, victims: best.victims, displaced })
}

fn resolvable_nodes(refusals: &[(Slot, Refusal)]) -> Vec<Slot> {
    refusals.iter().filter(|(_, refusal)| refusal.resolvable).map(|(slot, _)| *slot).collect()
}

/// The victims on each candidate node, for extenders to review.
pub(crate) fn propose(
    check: &mut Check<'_>,
    cluster: &Cluster,
    refusals: &[(Slot, Refusal)],
    random: &mut dyn FnMut(u64) -> u64,
) -> BTreeMap<String, Victims> {
    let pod = check.pod;
    if !pod.preempts || !pod.profile.preempts || has_terminating_victims(pod, cluster, refusals) {
        return BTreeMap::new();
    }
    let (found, _) = candidates(check, cluster, &resolvable_nodes(refusals), random);
    let named = found.into_iter().map(|Candidate { slot, victims, pdb_violations }| {
        let uids = victims.iter().map(|one| one.uid.clone()).collect();
        (cluster.node(slot).name.clone(), Victims { uids, pdb_violations })
    });
    named.collect()
}

/// The candidates that extenders left. Only pods of lower priority on that node can be victims.
fn extender_candidates(advice: &Advice, pod: &PodInfo, cluster: &Cluster) -> Vec<Candidate> {
    let found = advice.victims.iter().filter_map(|(node, Victims { uids, pdb_violations })| {
        let slot = cluster.find(node)?;
        let there = uids.iter().filter_map(|uid| cluster.node(slot).pods.get(uid));
        let mut victims: Vec<_> =
            there.filter(|one| one.priority < pod.priority).cloned().collect();
        victims.sort_by_key(|one| Reverse(one.priority));
        (!victims.is_empty()).then_some(Candidate {
            slot,
            victims,
            pdb_violations: *pdb_violations,
        })
    });
    found.collect()
}

/// Whether victims are still terminating on the pod's nominated node.
fn has_terminating_victims(pod: &PodInfo, cluster: &Cluster, refusals: &[(Slot, Refusal)]) -> bool {
    let Some(slot) = cluster.promised(&pod.uid).and_then(|node| cluster.find(node)) else {
        return false;
    };
    let hopeless = refusals.iter().any(|(at, refusal)| *at == slot && !refusal.resolvable);
    let goes = |one: &PodInfo| one.preempted && one.terminating && one.priority < pod.priority;
    !hopeless && cluster.node(slot).pods.values().any(|one| goes(one))
}

/// Finds enough candidate nodes, and counts the reasons why others failed.
fn candidates(
    check: &mut Check<'_>,
    cluster: &Cluster,
    hopeful: &[Slot],
    random: &mut dyn FnMut(u64) -> u64,
) -> (Vec<Candidate>, BTreeMap<String, usize>) {
    let mut reasons = BTreeMap::new();
    let mut found = Vec::new();
    let args = &check.pod.profile.args;
    let enough = (hopeful.len() * args.min_candidate_nodes_percentage / 100)
        .max(args.min_candidate_nodes_absolute);
    let start = if hopeful.is_empty() { 0 } else { random(hopeful.len() as u64) as usize };
    for slot in hopeful.iter().cycle().skip(start).take(hopeful.len()) {
        match select_victims_on_node(check, cluster, *slot) {
            Ok(candidate) => found.push(candidate),
            Err(texts) => texts.into_iter().for_each(|text| *reasons.entry(text).or_default() += 1),
        }
        if found.len() >= enough && found.iter().any(|one| one.pdb_violations == 0) {
            break;
        }
    }
    (found, reasons)
}

/// Kubernetes' tie-breakers after PDB violations: the highest victim priority, the sum of
/// priorities, the number of victims, and the latest start of the highest-priority victims.
fn cost(victims: &[Arc<PodInfo>]) -> (i32, i64, usize, Reverse<k8s_openapi::jiff::Timestamp>) {
    let highest = victims.first().map_or(i32::MIN, |one| one.priority);
    // The offset keeps many victims of negative priority from being cheaper than few.
    let sum = victims.iter().map(|one| i64::from(one.priority) + i64::from(i32::MAX) + 1).sum();
    let top = victims.iter().filter(|one| one.priority == highest);
    let oldest = top.map(|one| one.started).min().unwrap_or_default();
    (highest, sum, victims.len(), Reverse(oldest))
}

/// Selects the victims on a node, or returns why preemption cannot help there.
fn select_victims_on_node(
    check: &mut Check<'_>,
    cluster: &Cluster,
    slot: Slot,
) -> Result<Candidate, Vec<String>> {
    let is_lower = |one: &&Arc<PodInfo>| one.priority < check.pod.priority;
    let there = cluster.node(slot);
    let mut lower: Vec<Arc<PodInfo>> = there.pods.values().filter(is_lower).cloned().collect();
    if lower.is_empty() {
        return Err(vec![NO_VICTIMS.to_owned()]);
    }
    let mut node = there.clone();
    for one in &lower {
        node.remove_pod(&one.uid);
        check.moved(cluster, slot, one, false);
    }
    let outcome = check.imagined(cluster, slot, Some(&node));
    let mut victims: Vec<Arc<PodInfo>> = Vec::new();
    let importance = |one: &Arc<PodInfo>| (Reverse(one.priority), one.started);
    lower.sort_by_key(importance);
    let (breaking, others) = cluster.budgets.split(lower);
    let (breakers, mut pdb_violations) = (breaking.len(), 0);
    for (at, one) in breaking.into_iter().chain(others).enumerate() {
        check.moved(cluster, slot, &one, true);
        if outcome.is_err() {
            continue;
        }
        node.add_pod(one.clone());
        if check.imagined(cluster, slot, Some(&node)).is_err() {
            node.remove_pod(&one.uid);
            check.moved(cluster, slot, &one, false);
            victims.push(one);
            pdb_violations += usize::from(at < breakers);
        }
    }
    for one in &victims {
        check.moved(cluster, slot, one, true);
    }
    victims.sort_by_key(importance);
    let candidate = Candidate { slot, victims, pdb_violations };
    outcome.map(|()| candidate).map_err(|refusal| match refusal.reason {
        Reason::Failed => vec![check.failure()],
        reason => texts_of(reason, check.pod),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::Next;
    use crate::testing::{World, pod};
    use serde_json::{Value, json};

    fn worth(name: &str, cpu: &str, priority: i32) -> Arc<PodInfo> {
        pod(name, json!({"cpu": cpu, "priority": priority}))
    }

    /// The node and victims for a pod of priority 100 that requests 3 of 4 CPUs.
    fn preempts(world: &mut World, fields: Value) -> Result<(String, Vec<String>), String> {
        let mut spec = json!({"cpu": "3", "priority": 100});
        spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let refused = world.decide(&pod("new", spec)).unwrap_err();
        match refused.next {
            Next::Preempt(plan) => {
                let names = plan.victims.iter().map(|one| one.key.name.clone()).collect();
                Ok((plan.node, names))
            }
            _ => Err(refused.message),
        }
    }

    #[test]
    fn the_fewest_and_lowest_priority_victims_are_chosen() {
        for (pods, node, victims) in [
            // The least important top victim.
            (vec![("a", 9, "2"), ("b", 8, "2")], "b", vec!["p1"]),
            // Then the lowest sum, which means the fewest.
            (vec![("a", 5, "1"), ("a", 5, "1"), ("a", 5, "1"), ("b", 5, "2")], "b", vec!["p3"]),
            // The most important one stays if it can.
            (vec![("a", 9, "1"), ("a", 1, "3"), ("b", 100, "4")], "a", vec!["p1"]),
        ] {
            let mut world = World::of(&[self::node("a"), self::node("b")]);
            for (number, (on, priority, cpu)) in pods.iter().enumerate() {
                world.cluster.place(worth(&format!("p{number}"), cpu, *priority), on);
            }
            let victims = victims.into_iter().map(str::to_owned).collect();
            assert_eq!(preempts(&mut world, json!({})), Ok((node.to_owned(), victims)), "{pods:?}");
        }
    }

    fn node(name: &str) -> k8s_openapi::api::core::v1::Node {
        crate::testing::node(name, json!({}))
    }

    #[test]
    fn preemption_avoids_violating_a_disruption_budget() {
        let mut world = World::of(&[node("a")]);
        let web = json!({"cpu": "2", "priority": 5, "labels": {"app": "web"}});
        world.cluster.place(pod("web", web), "a");
        world.cluster.place(worth("more", "2", 7), "a");
        let wants = json!({"cpu": "2"});
        assert_eq!(preempts(&mut world, wants.clone()).unwrap().1, ["web"]);

        let mut world = World::of(&[node("a")]);
        let web = json!({"cpu": "2", "priority": 5, "labels": {"app": "web"}});
        world.cluster.place(pod("web", web), "a");
        world.cluster.place(worth("more", "2", 7), "a");
        let budget = json!({"spec": {"selector": {"matchLabels": {"app": "web"}}},
            "status": {"disruptionsAllowed": 0, "currentHealthy": 1, "desiredHealthy": 1,
                "expectedPods": 1}});
        let budget = serde_json::from_value(budget).unwrap();
        world.cluster.budgets.insert(kijabi_client::Key::new("default", "b"), &budget);
        assert_eq!(preempts(&mut world, wants).unwrap().1, ["more"]);
    }

    #[test]
    fn no_pod_is_preempted_unless_it_helps() {
        let mut world = World::of(&[
            node("a"),
            node("b"),
            crate::testing::node("c", json!({"taints": [{"key": "k", "effect": "NoSchedule"}]})),
        ]);
        world.cluster.place(worth("equal", "2", 100), "a");
        world.cluster.place(worth("more", "2", 200), "b");
        world.cluster.place(worth("less", "1", 0), "b");
        world.cluster.place(worth("least", "1", 0), "c");
        let head = "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu. \
                    no new claims to deallocate, preemption: ";
        let tail = "0/3 nodes are available: 1 Insufficient cpu, 1 No preemption victims found for \
                    incoming pod, 1 Preemption is not helpful for scheduling.";
        assert_eq!(preempts(&mut world, json!({})).unwrap_err(), format!("{head}{tail}"));
        let polite = preempts(&mut world, json!({"preemptionPolicy": "Never"})).unwrap_err();
        assert_eq!(polite, format!("{head}not eligible due to preemptionPolicy=Never."));
    }

    #[test]
    fn a_nominated_pod_reserves_the_freed_resources() {
        let mut world = World::of(&[node("a")]);
        world.cluster.place(worth("victim", "3", 0), "a");
        let new = worth("new", "3", 100);
        let Next::Preempt(plan) = world.decide(&new).unwrap_err().next else { panic!("no plan") };
        assert_eq!(plan.victims.len(), 1);
        // Asked again before the victim is gone, it waits.
        let waits = world.decide(&new).unwrap_err();
        let text = "not eligible due to a terminating pod on the nominated node.";
        assert!(waits.message.ends_with(text), "{}", waits.message);
        world.cluster.remove("uid-victim");
        assert!(world.decide(&worth("late", "3", 50)).is_err());
        assert!(world.decide(&worth("small", "1", 50)).is_ok());
        assert_eq!(world.decide(&new).unwrap(), "a");
        assert_eq!(world.cluster.promised("uid-new"), None);
    }

    #[test]
    fn a_higher_priority_pod_displaces_a_nomination() {
        let mut world = World::of(&[node("a")]);
        world.cluster.place(worth("victim", "3", 0), "a");
        world.decide(&worth("new", "3", 100)).unwrap_err();
        let Next::Preempt(plan) = world.decide(&worth("top", "3", 200)).unwrap_err().next else {
            panic!("no plan")
        };
        assert_eq!(plan.displaced.first().map(|one| one.uid.as_str()), Some("uid-new"));
        assert_eq!(world.cluster.promised("uid-new"), None);
        assert_eq!(world.cluster.promised("uid-top"), Some("a"));
    }

    #[test]
    fn pods_with_conflicting_anti_affinity_are_preempted() {
        let mut world = World::of(&[node("a")]);
        let shy = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}}]}});
        let labels = json!({"kubernetes.io/hostname": "a"});
        world.cluster.upsert_node(&crate::testing::node("a", json!({"labels": labels})));
        world.cluster.place(pod("shy", json!({"affinity": shy, "priority": 1})), "a");
        world.cluster.place(worth("quiet", "1", 0), "a");
        let web = json!({"labels": {"app": "web"}});
        assert_eq!(preempts(&mut world, web), Ok(("a".to_owned(), vec!["shy".to_owned()])));
    }

    #[test]
    fn among_equals_the_pod_that_started_last_goes() {
        for (first, last) in [("x", "y"), ("y", "x")] {
            let mut world = World::of(&[node("a")]);
            for (name, second) in [(first, 1), (last, 2)] {
                world.cluster.place(worth(name, "1", 0), "a");
                let at = k8s_openapi::jiff::Timestamp::from_second(second).unwrap();
                world.cluster.set_started(&format!("uid-{name}"), at);
            }
            assert_eq!(preempts(&mut world, json!({})).unwrap().1, [last]);
        }
    }
}
