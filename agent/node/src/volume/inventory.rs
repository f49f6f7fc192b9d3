//! Tracks the desired and the mounted volumes of this node's pods, for metrics only.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::Volume;
use kijabi_client::Key;
use parking_lot::Mutex;

use crate::metrics;

/// What is known of a volume once its source has been found.
#[derive(Clone, Debug)]
pub(super) struct Found {
    /// Kubernetes' name of the volume plugin.
    pub(super) plugin: String,
    /// The claim, if the volume has a file system whose usage can be measured.
    pub(super) claim: Option<Key>,
}

/// A claim's volume in one pod.
pub(crate) struct InUse {
    pub(crate) pod_uid: String,
    pub(crate) name: String,
    pub(crate) claim: Key,
    pub(super) place: PathBuf,
}

#[derive(Debug)]
struct Entry {
    found: Found,
    place: Option<PathBuf>,
}

/// The volumes by pod UID and name.
#[derive(Debug, Default)]
pub(super) struct Inventory(Mutex<BTreeMap<String, BTreeMap<String, Entry>>>);

impl Found {
    /// A volume that no claim stands behind.
    pub(super) fn inline(volume: &Volume) -> Option<Self> {
        let plugin = match volume {
            Volume { host_path: Some(_), .. } => "host-path",
            Volume { empty_dir: Some(_), .. } => "empty-dir",
            Volume { config_map: Some(_), .. } => "configmap",
            Volume { secret: Some(_), .. } => "secret",
            Volume { projected: Some(_), .. } => "projected",
            Volume { downward_api: Some(_), .. } => "downward-api",
            Volume { image: Some(_), .. } => "image",
            _ => return None,
        };
        Some(Self { plugin: format!("kubernetes.io/{plugin}"), claim: None })
    }
}

impl Inventory {
    pub(super) fn wanted(&self, uid: &str, volume: &str, found: Found) {
        let mut pods = self.0.lock();
        let volumes = pods.entry(uid.to_owned()).or_default();
        volumes.entry(volume.to_owned()).or_insert(Entry { found, place: None });
    }

    /// Counts an attempt to set a volume up; `place` is there if it succeeded.
    pub(super) fn tried(&self, uid: &str, volume: &str, place: Option<&PathBuf>, took: Duration) {
        let mut pods = self.0.lock();
        let Some(entry) = pods.get_mut(uid).and_then(|it| it.get_mut(volume)) else { return };
        metrics::volume_handled("volume_mount", &entry.found.plugin, took, place.is_some());
        entry.place = entry.place.take().or_else(|| place.cloned());
    }

    /// Counts an attempt to tear a pod's volumes down, which happens for all of them together.
    pub(super) fn torn_down(&self, uid: &str, is_done: bool, took: Duration) {
        let mut pods = self.0.lock();
        for entry in pods.get(uid).into_iter().flat_map(BTreeMap::values) {
            metrics::volume_handled("volume_unmount", &entry.found.plugin, took, is_done);
        }
        if is_done {
            pods.remove(uid);
        }
    }

    /// For each plugin: the volumes that are wanted, and those that are set up.
    pub(super) fn counts(&self) -> BTreeMap<String, (u64, u64)> {
        let mut counts = BTreeMap::<String, (u64, u64)>::new();
        for entry in self.0.lock().values().flat_map(BTreeMap::values) {
            let (wanted, set_up) = counts.entry(entry.found.plugin.clone()).or_default();
            *wanted += 1;
            *set_up += u64::from(entry.place.is_some());
        }
        counts
    }

    /// The mounted volumes of claims.
    pub(super) fn claims(&self) -> Vec<InUse> {
        let mut all = Vec::new();
        for (uid, volumes) in &*self.0.lock() {
            all.extend(volumes.iter().filter_map(|(name, entry)| {
                let (claim, place) = entry.found.claim.clone().zip(entry.place.clone())?;
                Some(InUse { pod_uid: uid.clone(), name: name.clone(), claim, place })
            }));
        }
        all
    }
}
