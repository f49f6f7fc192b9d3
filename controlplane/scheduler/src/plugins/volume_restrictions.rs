//! VolumeRestrictions: a claim of the mode ReadWriteOncePod is for one pod at a time.

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::{ClaimUse, PodInfo};

struct ReadWriteOncePod {
    claims: Vec<ClaimUse>,
    /// How often other pods use them.
    uses: usize,
}

/// The filter, if the pod uses such claims.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    let is_exclusive = |one: &&ClaimUse| {
        let claim = cluster.storage.claims.get(&one.key);
        let modes = claim.and_then(|claim| claim.spec.as_ref()?.access_modes.as_ref());
        modes.is_some_and(|modes| modes.iter().any(|mode| mode == "ReadWriteOncePod"))
    };
    let claims: Vec<_> = pod.claims.iter().filter(is_exclusive).cloned().collect();
    if claims.is_empty() {
        return None;
    }
    let mut found = ReadWriteOncePod { claims, uses: 0 };
    let nodes = cluster.slots().map(|slot| cluster.node(slot));
    found.uses = nodes.flat_map(|node| node.pods.values()).map(|other| found.used_by(other)).sum();
    Some(Box::new(found))
}

impl ReadWriteOncePod {
    fn used_by(&self, other: &PodInfo) -> usize {
        self.claims.iter().filter(|one| other.claims.iter().any(|it| it.key == one.key)).count()
    }
}

impl Filter for ReadWriteOncePod {
    fn filter(&self, _view: View<'_>, _slot: Slot) -> Result<(), Refusal> {
        if self.uses == 0 {
            return Ok(());
        }
        Err(Refusal::resolvable(Plugin::VolumeRestrictions, Reason::VolumeInUse))
    }

    fn moved(&mut self, _view: View<'_>, _slot: Slot, other: &PodInfo, there: bool) {
        let uses = self.used_by(other);
        self.uses = if there { self.uses + uses } else { self.uses.saturating_sub(uses) };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kijabi_client::Key;
    use serde_json::json;

    use crate::testing::{World, node, pod};

    #[test]
    fn a_read_write_once_pod_conflict_waits_or_preempts() {
        let mut world = World::of(&[node("a", json!({})), node("b", json!({}))]);
        let key = Key::new("default", "c");
        let claim = json!({"metadata": {"namespace": "default", "name": "c",
            "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"accessModes": ["ReadWriteOncePod"], "volumeName": "v"}});
        let claim = Arc::new(serde_json::from_value(claim).unwrap());
        world.cluster.storage.claims.insert(key, claim);
        world.cluster.storage.volumes.insert(Key::new("", "v"), Arc::default());
        let with = |name: &str, priority: i32| {
            pod(
                name,
                json!({"priority": priority, "volumes": [
                {"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}),
            )
        };
        world.place(&with("first", 0)).unwrap();
        let message = world.place(&with("second", 0)).unwrap_err();
        assert!(
            message.contains("2 node(s) unavailable due to PersistentVolumeClaim"),
            "{message}"
        );
        let refused = world.decide(&with("third", 9)).unwrap_err();
        assert!(matches!(refused.next, crate::schedule::Next::Preempt(_)), "{refused:?}");
    }
}
