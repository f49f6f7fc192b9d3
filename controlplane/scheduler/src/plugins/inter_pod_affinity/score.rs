//! Scores by the preferred terms of the incoming pod and of existing pods.
//!
//! An existing pod's required affinity counts as a preference of `hardPodAffinityWeight`.

use super::{WeightedSum, query};
use crate::affinity::Rule;
use crate::cluster::{Cluster, Slot};
use crate::framework::{SCORE_MAX, Score, View};
use crate::pod::PodInfo;
use crate::topology::Partition;

/// Applies to pods with preferences, and pods that a placed pod's terms select.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster, _: &[Slot]) -> Option<Box<dyn Score>> {
    let mut parts = Vec::new();
    for term in &pod.affinity_terms {
        if let Rule::Preference(weight) = term.rule {
            let partition = Partition::by_label(&term.topology_key);
            parts.push((weight, cluster.selected(&query([term.as_ref()]), partition)));
        }
    }
    if parts.is_empty() && pod.profile.args.ignore_preferred_terms_of_existing_pods {
        return None;
    }
    parts.extend(cluster.selecting(pod, |rule| match rule {
        Rule::Preference(weight) => Some(weight),
        Rule::Affinity => Some(pod.profile.args.hard_pod_affinity_weight),
        Rule::AntiAffinity => None,
    }));
    let sum = WeightedSum::of(parts);
    if sum.is_empty() {
        return None;
    }
    Some(Box::new(sum))
}

impl Score for WeightedSum {
    fn score(&self, _: View<'_>, slot: Slot) -> i64 {
        self.around(slot)
    }

    fn normalize(&self, scores: &mut [i64]) {
        let lowest = scores.iter().copied().min().unwrap_or(0);
        let span = scores.iter().copied().max().unwrap_or(0) - lowest;
        for score in scores {
            *score = if span == 0 { 0 } else { SCORE_MAX * (*score - lowest) / span };
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{World, node, pod};
    use serde_json::json;

    #[test]
    fn preferred_affinity_and_anti_affinity_affect_the_score() {
        let at = |name: &str| node(name, json!({"labels": {"host": name}}));
        let term = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100,
            "podAffinityTerm": {"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "web"}}}}]});
        for (kind, expected) in [("podAffinity", "a"), ("podAntiAffinity", "b")] {
            let mut world = World::of(&[at("a"), at("b")]);
            world.cluster.place(pod("web", json!({"labels": {"app": "web"}})), "a");
            let spec = json!({"affinity": {kind: term}});
            assert_eq!(world.place(&pod("p", spec)).unwrap(), expected, "{kind}");
        }
    }
}
