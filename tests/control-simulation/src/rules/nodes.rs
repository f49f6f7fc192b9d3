//! MOUNT: no mounted volume is detached. NODE: no node that renews its Lease is declared lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::ensure;
use crate::machine::NODE_GRACE;
use crate::object::{items, status_name};
use crate::state::{Change, Objects};

/// Agents renew every ten seconds.
const RENEWAL_GAP_MAX: Duration = Duration::from_secs(12);

#[derive(Default)]
pub(super) struct Nodes {
    /// By node and volume. A mount outlives the Node object.
    mounted: BTreeSet<(String, String)>,
    /// The first and the last of each node's renewals without a gap.
    renewals: BTreeMap<String, (Duration, Duration)>,
}

impl Nodes {
    pub(super) fn check(&mut self, objects: &Objects, change: &Change) {
        let (object, at) = (change.object(), change.at);
        match object.kind.as_str() {
            "Lease" => {
                let (first, last) = self.renewals.entry(object.name.clone()).or_insert((at, at));
                if at > *last + RENEWAL_GAP_MAX || change.new.is_none() {
                    *first = at;
                }
                *last = at;
            }
            "Node" => {
                if change.makes(|it| it.condition("Ready")["reason"] == "NodeStatusUnknown")
                    && let Some(&(first, last)) = self.renewals.get(&object.name)
                {
                    let was_silent = at > last + RENEWAL_GAP_MAX || at < first + 2 * NODE_GRACE;
                    ensure!(
                        was_silent,
                        "NODE",
                        "{object} is declared lost, though it renews its Lease"
                    );
                }
                for volume in objects.volumes_on(&object.name) {
                    let (name, status) = (status_name(&volume), &object["status"]);
                    if items(&status["volumesInUse"]).iter().any(|it| *it == name)
                        && items(&status["volumesAttached"]).iter().any(|it| it["name"] == name)
                    {
                        self.mounted.insert((object.name.clone(), volume));
                    }
                }
            }
            "Pod" | "PersistentVolumeClaim" | "PersistentVolume" => {
                self.mounted.retain(|(node, volume)| objects.volumes_on(node).contains(volume));
            }
            "VolumeAttachment" if change.begins_deletion() => {
                let mount = (object.node().to_owned(), object.volume().to_owned());
                ensure!(
                    !self.mounted.contains(&mount),
                    "MOUNT",
                    "{mount:?} is detached while it is mounted"
                );
            }
            _ => {}
        }
    }
}
