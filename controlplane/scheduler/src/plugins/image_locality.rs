//! ImageLocality: prefers nodes that already have the pod's images.
//!
//! An image counts by its size and by the share of nodes that have it, so that the first node to
//! pull an image does not attract all pods that use it.

use crate::cluster::{Cluster, Slot};
use crate::framework::{SCORE_MAX, Score, View};
use crate::pod::PodInfo;

/// Fewer bytes than this score 0.
const BYTES_MIN: f64 = 23.0 * 1024.0 * 1024.0;
/// This many bytes for each image score 100.
const BYTES_MAX: f64 = 1000.0 * 1024.0 * 1024.0;

struct Locality {
    nodes: f64,
}

/// Applies to pods with an image that some node has.
pub(crate) fn prepare_score(
    pod: &PodInfo,
    cluster: &mut Cluster,
    _: &[Slot],
) -> Option<Box<dyn Score>> {
    pod.images.iter().find(|name| cluster.images.sizes.contains_key(*name))?;
    Some(Box::new(Locality { nodes: cluster.order().len() as f64 }))
}

impl Score for Locality {
    fn score(&self, view: View<'_>, slot: Slot) -> i64 {
        let present = view.pod.images.iter().filter_map(|name| {
            let nodes = view.cluster.images.sizes.get(name)?;
            Some(*nodes.get(&slot)? as f64 * nodes.len() as f64 / self.nodes)
        });
        let most = BYTES_MAX * view.pod.images.len() as f64;
        let share = (present.sum::<f64>() - BYTES_MIN) / (most - BYTES_MIN);
        (share.clamp(0.0, 1.0) * SCORE_MAX as f64) as i64
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{World, node, pod, pod_object};

    #[test]
    fn a_large_image_outweighs_a_slightly_fuller_node() {
        for (mib, expected) in [(20, "cold"), (900, "warm")] {
            let mut warm = node("warm", json!({}));
            let images = json!([{"names": ["host:5000/app:latest"], "sizeBytes": mib << 20}]);
            warm.status.as_mut().unwrap().images = serde_json::from_value(images).unwrap();
            let mut world = World::of(&[node("cold", json!({})), warm]);
            world.cluster.place(pod("old", json!({})), "warm");
            let mut new = pod_object("new", json!({}));
            new.spec.as_mut().unwrap().containers[0].image = Some("host:5000/app".to_owned());
            assert_eq!(world.place(&PodInfo::compile(&new)).unwrap(), expected);
            world.cluster.remove_node("warm");
            assert!(world.cluster.images.sizes.is_empty());
        }
    }
}
