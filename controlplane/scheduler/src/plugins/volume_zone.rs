//! VolumeZone: restricts a pod to the zones and regions in its volumes' labels.

use std::collections::BTreeSet;

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::PodInfo;

/// Each topology label with its GA equivalent.
const LABELS: [(&str, &str); 4] = [
    ("topology.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("topology.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
];

struct Zones(Vec<(&'static str, &'static str, BTreeSet<String>)>);

/// The filter, if the pod has such volumes.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    let storage = &cluster.storage;
    let claims = pod.claims.iter().filter_map(|one| storage.claims.get(&one.key));
    let volumes = claims.filter_map(|claim| storage.volume_of(claim));
    let zones: Vec<_> = volumes
        .flat_map(|volume| {
            LABELS.iter().filter_map(|(label, newer)| {
                let zones = volume.metadata.labels.as_ref()?.get(*label)?;
                // Multiple zones are separated by two underscores.
                Some((*label, *newer, zones.split("__").map(str::to_owned).collect()))
            })
        })
        .collect();
    (!zones.is_empty()).then(|| Box::new(Zones(zones)) as Box<dyn Filter>)
}

impl Filter for Zones {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let labels = &view.node(slot).labels;
        let has_zones = LABELS.iter().any(|(label, _)| labels.contains_key(*label));
        let is_there = |(label, newer, zones): &(&str, &str, BTreeSet<String>)| {
            let zone = labels.get(*label).or_else(|| labels.get(*newer));
            zone.is_some_and(|zone| zones.contains(zone))
        };
        if !has_zones || self.0.iter().all(is_there) {
            return Ok(());
        }
        Err(Refusal::unresolvable(Plugin::VolumeZone, Reason::VolumeZone))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kijabi_client::Key;
    use serde_json::json;

    use crate::testing::{World, node, pod};

    #[test]
    fn a_pod_goes_to_a_zone_of_its_volume() {
        let zone = "topology.kubernetes.io/zone";
        let of = |name: &str| node(name, json!({"labels": {zone: name}}));
        let mut world = World::of(&[of("a"), of("b"), of("c")]);
        let claim = json!({"metadata": {"namespace": "default", "name": "c",
            "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": "v"}});
        let claim = Arc::new(serde_json::from_value(claim).unwrap());
        world.cluster.storage.claims.insert(Key::new("default", "c"), claim);
        let volume = json!({"metadata": {"name": "v", "labels": {zone: "b__x"}}});
        let volume = Arc::new(serde_json::from_value(volume).unwrap());
        world.cluster.storage.volumes.insert(Key::new("", "v"), volume);
        for round in 0..5 {
            let pod = pod(
                &format!("p{round}"),
                json!({"volumes": [
                {"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}),
            );
            assert_eq!(world.place(&pod).unwrap(), "b");
        }
    }
}
