//! The scheduler's cache of storage objects, with its assumed volume bindings.
//!
//! A volume chosen for one claim stays reserved until the watch shows the binding, so that it is
//! not chosen for another.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use kijabi_client::Key;
use kijabi_client::volumes::{SELECTED_NODE, annotation, volume_of};

/// The volume decisions for a pod on its chosen node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reserved {
    /// The node.
    pub(crate) node: String,
    /// Claims and the existing volumes matched to them.
    pub(crate) volumes: Vec<(Key, String)>,
    /// Claims that need dynamic provisioning.
    pub(crate) new: Vec<Key>,
}

/// The cached storage objects.
#[derive(Debug, Default)]
pub struct Storage {
    /// All claims.
    pub claims: BTreeMap<Key, Arc<PersistentVolumeClaim>>,
    /// All volumes.
    pub volumes: BTreeMap<Key, Arc<PersistentVolume>>,
    /// All classes.
    pub classes: BTreeMap<Key, Arc<StorageClass>>,
    /// Which drivers each node has, and what they allow.
    pub csi_nodes: BTreeMap<Key, Arc<CSINode>>,
    /// All CSI drivers.
    pub csi_drivers: BTreeMap<Key, Arc<CSIDriver>>,
    /// The free space that drivers report, per class and topology segment.
    pub capacities: BTreeMap<Key, Arc<CSIStorageCapacity>>,
    /// By the pod's uid.
    reserved: BTreeMap<String, Reserved>,
}

impl Storage {
    /// Assumes a pod's volume decisions until [`Self::settle`].
    pub(crate) fn reserve(&mut self, uid: &str, reserved: Option<Reserved>) {
        if let Some(reserved) = reserved {
            self.reserved.insert(uid.to_owned(), reserved);
        }
    }

    /// Drops a pod's assumed decisions, once they are written or abandoned.
    pub fn settle(&mut self, uid: &str) {
        self.reserved.remove(uid);
    }

    /// A pod's assumed decisions.
    pub(crate) fn reserved(&self, uid: &str) -> Option<&Reserved> {
        self.reserved.get(uid)
    }

    /// Whether a volume is assumed for some claim.
    pub(crate) fn is_taken(&self, volume: &str) -> bool {
        self.reserved.values().any(|one| one.volumes.iter().any(|(_, taken)| taken == volume))
    }

    /// The node selected for provisioning a claim.
    pub(crate) fn selected_node(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        let key = Key::of(claim);
        let written = annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned);
        written.or_else(|| {
            let decided = self.reserved.values().find(|one| {
                one.new.contains(&key) || one.volumes.iter().any(|(claim, _)| *claim == key)
            });
            decided.map(|one| one.node.clone())
        })
    }

    /// The volume of a claim that is bound.
    pub(crate) fn volume_of(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Option<&Arc<PersistentVolume>> {
        self.volumes.get(&Key::new("", volume_of(claim)?))
    }
}
