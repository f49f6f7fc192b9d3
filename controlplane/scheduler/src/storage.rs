//! Claims, volumes and classes as the scheduler sees them, and what it has decided about them.
//!
//! Owns: what is reserved until the API has it. Must not know: which volume suits which claim. A volume
//! that was promised to one pod's claim must not be promised to another's before the watch tells of it.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use kijabi_client::Key;
use kijabi_client::volumes::{SELECTED_NODE, annotation, volume_of};

/// What a pod's claims get on the node that was chosen for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// The node.
    pub node: String,
    /// Claims and the volumes that are there for them.
    pub volumes: Vec<(Key, String)>,
    /// Claims for which somebody has to make a volume there.
    pub new: Vec<Key>,
}

/// The picture of the cluster's storage.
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
    /// Keeps what was decided for a pod, until [`Self::settle`].
    pub fn reserve(&mut self, uid: &str, reserved: Option<Reserved>) {
        if let Some(reserved) = reserved {
            self.reserved.insert(uid.to_owned(), reserved);
        }
    }

    /// The API has what was decided for a pod, or it is void.
    pub fn settle(&mut self, uid: &str) {
        self.reserved.remove(uid);
    }

    /// What was decided for a pod and is not in the API yet.
    pub fn reserved(&self, uid: &str) -> Option<&Reserved> {
        self.reserved.get(uid)
    }

    /// Whether a volume was given to a claim a moment ago.
    pub fn is_taken(&self, volume: &str) -> bool {
        self.reserved.values().any(|one| one.volumes.iter().any(|(_, taken)| taken == volume))
    }

    /// The node for which a claim gets a volume made.
    pub fn selected_node(&self, claim: &PersistentVolumeClaim) -> Option<String> {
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
    pub fn volume_of(&self, claim: &PersistentVolumeClaim) -> Option<&Arc<PersistentVolume>> {
        self.volumes.get(&Key::new("", volume_of(claim)?))
    }
}
