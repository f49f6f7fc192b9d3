//! The preferences, of the pod and of the pods already placed.
//!
//! Owns: summing weights by domain. Must not know: the required terms' refusals. A newcomer's trap: a
//! placed pod that requires to be near such pods counts as a preference of weight 1.

use super::{Domains, Term};
use crate::cluster::{Cluster, Slot};
use crate::framework::{SCORE_MAX, Score, View};
use crate::pod::PodInfo;

struct Preferred {
    /// Weight by topology key and value.
    domains: Domains,
}

/// Concerns pods with preferences, and all pods while any placed pod has terms.
pub fn prepare(pod: &PodInfo, cluster: &mut Cluster, _: &[Slot]) -> Option<Box<dyn Score>> {
    let own = !pod.pod_affinity.preferred.is_empty();
    if !own && pod.profile.args.ignore_preferred_terms_of_existing_pods {
        return None;
    }
    let mut preferred = Preferred { domains: Domains::default() };
    let slots: Vec<Slot> =
        if own { cluster.slots().collect() } else { cluster.affine_slots().collect() };
    for slot in slots {
        let node = cluster.node(slot);
        if !node.present {
            continue;
        }
        for placed in node.pods.values() {
            preferred.count(pod, placed, cluster, slot);
        }
    }
    if preferred.domains.is_empty() {
        return None;
    }
    Some(Box::new(preferred))
}

impl Preferred {
    fn count(&mut self, pod: &PodInfo, placed: &PodInfo, cluster: &Cluster, slot: Slot) {
        let labels = &cluster.node(slot).labels;
        let spaces = &cluster.namespaces;
        let mut add = |weight: i64, term: &Term| self.domains.add(term, labels, weight);
        for (weight, term) in &pod.pod_affinity.preferred {
            if term.means(placed, spaces) {
                add(*weight, term);
            }
        }
        for (weight, term) in &placed.pod_affinity.preferred {
            if term.means(pod, spaces) {
                add(*weight, term);
            }
        }
        for term in &placed.pod_affinity.required {
            if term.means(pod, spaces) {
                add(pod.profile.args.hard_pod_affinity_weight, term);
            }
        }
    }
}

impl Score for Preferred {
    fn score(&self, view: View<'_>, slot: Slot) -> i64 {
        self.domains.total(&view.node(slot).labels)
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
    fn preferences_pull_and_push() {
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
