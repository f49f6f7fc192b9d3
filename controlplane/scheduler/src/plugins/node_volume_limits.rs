//! NodeVolumeLimits: enforces each CSI driver's limit on volumes per node.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_client::Key;
use kijabi_client::volumes::class_of_claim;

use crate::cluster::{Cluster, Slot};
use crate::framework::{Filter, Plugin, Reason, Refusal, View};
use crate::pod::PodInfo;
use crate::storage::Storage;

/// Volumes by driver. An unprovisioned one is identified by its claim.
type Volumes = BTreeMap<String, BTreeSet<String>>;

struct Limits(Volumes);

const NO_DRIVER: Refusal =
    Refusal { plugin: Plugin::NodeVolumeLimits, reason: Reason::NoVolume, resolvable: false };

/// The filter, if the pod has volumes of such drivers.
pub(crate) fn prepare(pod: &PodInfo, cluster: &mut Cluster) -> Option<Box<dyn Filter>> {
    let storage = &cluster.storage;
    if pod.claims.is_empty() || (storage.csi_nodes.is_empty() && storage.csi_drivers.is_empty()) {
        return None;
    }
    let wanted = volumes_of(pod, storage);
    (!wanted.is_empty()).then(|| Box::new(Limits(wanted)) as Box<dyn Filter>)
}

fn volumes_of(pod: &PodInfo, storage: &Storage) -> Volumes {
    let mut all = Volumes::new();
    for claim in pod.claims.iter().filter_map(|one| storage.claims.get(&one.key)) {
        let volume = storage.volume_of(claim);
        let csi = volume.and_then(|volume| volume.spec.as_ref()?.csi.as_ref());
        let (driver, name) = match (volume, csi) {
            (_, Some(csi)) => (csi.driver.clone(), csi.volume_handle.clone()),
            (Some(_), None) => continue,
            (None, None) => {
                let class = storage.classes.get(&Key::new("", class_of_claim(claim)));
                let Some(class) = class else { continue };
                (class.provisioner.clone(), Key::of(&**claim).to_string())
            }
        };
        all.entry(driver).or_default().insert(name);
    }
    all
}

/// A driver with `preventPodSchedulingIfMissing` that the node does not have (KEP-5030).
fn missing_driver<'a>(wanted: &'a Volumes, storage: &Storage, node: &str) -> Option<&'a String> {
    let installed = storage.csi_nodes.get(&Key::new("", node));
    wanted.keys().find(|name| {
        let driver = storage.csi_drivers.get(&Key::new("", *name));
        driver.is_some_and(|it| it.spec.prevent_pod_scheduling_if_missing == Some(true))
            && installed.is_none_or(|all| all.spec.drivers.iter().all(|it| it.name != **name))
    })
}

/// The text of a refusal for a missing driver, whose name a [`Reason`] cannot hold.
pub fn explain(refusal: Refusal, pod: &PodInfo, cluster: &Cluster, slot: Slot) -> Option<String> {
    let wanted = (refusal == NO_DRIVER).then(|| volumes_of(pod, &cluster.storage))?;
    let driver = missing_driver(&wanted, &cluster.storage, &cluster.node(slot).name)?;
    Some(format!("{driver} CSI driver is not installed on the node"))
}

impl Filter for Limits {
    fn filter(&self, view: View<'_>, slot: Slot) -> Result<(), Refusal> {
        let (node, storage) = (view.node(slot), &view.cluster.storage);
        if missing_driver(&self.0, storage, &node.name).is_some() {
            return Err(NO_DRIVER);
        }
        let Some(drivers) = storage.csi_nodes.get(&Key::new("", &*node.name)) else {
            return Ok(());
        };
        let limits = drivers.spec.drivers.iter().filter_map(|driver| {
            let count = driver.allocatable.as_ref()?.count?;
            Some((self.0.get(&driver.name)?, &driver.name, usize::try_from(count).ok()?))
        });
        for (wanted, driver, most) in limits {
            let mut all = wanted.clone();
            for pod in node.pods.values().filter(|pod| !pod.claims.is_empty()) {
                all.extend(volumes_of(pod, storage).remove(driver).unwrap_or_default());
            }
            if all.len() > most {
                let plugin = Plugin::NodeVolumeLimits;
                return Err(Refusal::resolvable(plugin, Reason::TooManyVolumes));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::testing::{World, node, pod};

    #[test]
    fn a_full_node_takes_no_more_volumes_but_pods_may_share_one() {
        let mut world = World::of(&[node("a", json!({}))]);
        let limit = json!({"metadata": {"name": "a"}, "spec": {"drivers": [
            {"name": "d", "nodeID": "a", "allocatable": {"count": 1}}]}});
        let storage = &mut world.cluster.storage;
        let limit = Arc::new(serde_json::from_value(limit).unwrap());
        storage.csi_nodes.insert(Key::new("", "a"), limit);
        for name in ["one", "two"] {
            let claim = json!({"metadata": {"namespace": "default", "name": name,
                "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": name}});
            let claim = Arc::new(serde_json::from_value(claim).unwrap());
            storage.claims.insert(Key::new("default", name), claim);
            let volume = json!({"metadata": {"name": name},
                "spec": {"csi": {"driver": "d", "volumeHandle": name}}});
            let volume = Arc::new(serde_json::from_value(volume).unwrap());
            storage.volumes.insert(Key::new("", name), volume);
        }
        let with = |name: &str, claim: &str| {
            pod(
                name,
                json!({"volumes": [
                {"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}),
            )
        };
        world.place(&with("first", "one")).unwrap();
        world.place(&with("second", "one")).unwrap();
        let message = world.place(&with("third", "two")).unwrap_err();
        assert!(message.contains("1 node(s) exceed max volume count"), "{message}");
    }
}
