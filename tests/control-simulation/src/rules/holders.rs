//! HOLDER: no address, port, range, device, volume or StatefulSet identity has two holders.

use std::collections::BTreeMap;

use super::ensure;
use crate::object::{Object, items, text};
use crate::state::{Change, Objects};

#[derive(Default)]
pub(super) struct Holders(BTreeMap<String, String>);

fn held_by(object: &Object) -> Vec<String> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let (what, values): (_, Vec<_>) = match object.kind.as_str() {
        "Service" => {
            let ports = items(&spec["ports"]).iter().map(|it| &it["nodePort"]);
            let external = items(&status["loadBalancer"]["ingress"]).iter().map(|it| &it["ip"]);
            // Without a pool, load balancers share the nodes' addresses.
            let external = external.filter(|it| text(it).starts_with("192.0.2."));
            ("the address or port", ports.chain(external).chain([&spec["clusterIP"]]).collect())
        }
        "Node" => ("the range", vec![&spec["podCIDR"]]),
        "ResourceClaim" => (
            "the device",
            items(&status["allocation"]["devices"]["results"])
                .iter()
                .map(|it| &it["device"])
                .collect(),
        ),
        "PersistentVolumeClaim" if object.phase() == "Bound" => {
            ("the volume", vec![&spec["volumeName"]])
        }
        "VolumeAttachment" => ("an attachment of", vec![&spec["source"]["persistentVolumeName"]]),
        _ => return Vec::new(),
    };
    values
        .into_iter()
        .filter(|it| !it.is_null() && *it != "None")
        .map(|it| format!("{what} {it}"))
        .collect()
}

impl Holders {
    pub(super) fn check(&mut self, objects: &Objects, change: &Change) {
        let object = change.object();
        for thing in change.old.iter().flat_map(|it| held_by(it)) {
            self.0.remove(&thing);
        }
        for thing in change.new.iter().flat_map(|it| held_by(it)) {
            let other = self.0.insert(thing.clone(), object.to_string()).unwrap_or_default();
            ensure!(other.is_empty(), "HOLDER", "{other} and {object} have {thing}");
        }
        // The name is the identity, so it must stay taken until the node has stopped the pod.
        if change.new.is_none() && !object.label("statefulset.kubernetes.io/pod-name").is_empty() {
            let runs =
                object.phase() == "Running" && objects.get("Node", "", object.node()).is_some();
            ensure!(!runs, "HOLDER", "{object} has lost its name while it runs");
        }
    }
}
