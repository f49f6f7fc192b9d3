//! NodeResourcesBalancedAllocation: prefers nodes where CPU and memory are used evenly.
//!
//! It uses actual requests, without the defaults of LeastAllocated, and skips pods without
//! requests.

use crate::cluster::{Cluster, Slot};
use crate::framework::{SCORE_MAX, Score, View};
use crate::pod::PodInfo;
use crate::resources::Resource;

struct Balanced(Vec<Resource>);

/// Applies to pods with requests.
pub(crate) fn prepare_score(pod: &PodInfo, _: &mut Cluster, _: &[Slot]) -> Option<Box<dyn Score>> {
    if pod.requests.is_nothing() {
        return None;
    }
    let names = pod.profile.args.balanced_resources.iter().map(|one| one.name.as_str());
    let scored = names.filter(|name| pod.requests.scores_on(name));
    Some(Box::new(Balanced(scored.map(Resource::named).collect())))
}

impl Score for Balanced {
    fn score(&self, view: View<'_>, slot: Slot) -> i64 {
        let node = view.node(slot);
        let (all, taken, pod) = (&node.allocatable, &node.requested, &view.pod.requests);
        let share = |one: &Resource| share(one.of(taken).saturating_add(one.of(pod)), one.of(all));
        if let [one, other] = self.0.as_slice() {
            let deviation = share(one).zip(share(other)).map_or(0.0, |(a, b)| (a - b).abs() / 2.0);
            return ((1.0 - deviation) * SCORE_MAX as f64) as i64;
        }
        let shares = self.0.iter().filter_map(share);
        let (count, sum) =
            shares.clone().fold((0.0_f64, 0.0), |(count, sum), one| (count + 1.0, sum + one));
        let squares: f64 = shares.map(|one| (one - sum / count).powi(2)).sum();
        let deviation = (squares / count.max(1.0)).sqrt();
        ((1.0 - deviation) * SCORE_MAX as f64) as i64
    }
}

fn share(taken: i64, all: i64) -> Option<f64> {
    (all > 0).then(|| (taken as f64 / all as f64).min(1.0))
}

#[cfg(test)]
mod tests {
    use crate::testing::{World, node, pod};
    use serde_json::json;

    #[test]
    fn the_node_with_the_most_balanced_allocation_wins() {
        // Both nodes are equally full on average, but a CPU-heavy pod balances only `b`.
        let mut world = World::of(&[node("a", json!({})), node("b", json!({}))]);
        world.cluster.place(pod("x", json!({"requests": {"cpu": "2", "memory": "1Gi"}})), "a");
        world.cluster.place(pod("y", json!({"requests": {"cpu": "1", "memory": "2Gi"}})), "b");
        let p = pod("p", json!({"requests": {"cpu": "1", "memory": "1Mi"}}));
        assert_eq!(world.place(&p).unwrap(), "b");
    }
}
