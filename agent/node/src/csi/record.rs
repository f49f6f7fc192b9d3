//! The on-disk record of each pod's CSI volumes.
//!
//! A record is written before the driver is called and removed after the volume is released. A
//! restarted agent finds in the records what to unmount and what to report in `status.volumesInUse`.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const FILE: &str = "vol_data.json";
const PARTIAL_FILE: &str = ".vol_data.json";

/// One volume of one pod.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) driver_name: String,
    pub(crate) volume_handle: String,
    /// The node, if the volume needs a VolumeAttachment.
    pub(crate) attached_to: Option<String>,
    /// Set if the driver stages volumes.
    pub(crate) staging_path: Option<PathBuf>,
    /// Where a raw block volume is published.
    pub(crate) device_path: Option<PathBuf>,
    /// The directory of the record.
    #[serde(skip)]
    pub(crate) directory: PathBuf,
}

impl Record {
    /// The `target_path` of `NodePublishVolume`.
    pub(crate) fn target(&self) -> PathBuf {
        self.device_path.clone().unwrap_or_else(|| self.directory.join("mount"))
    }

    /// Stores the record atomically and creates the directories that the driver expects.
    pub(crate) fn write(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        let partial = self.directory.join(PARTIAL_FILE);
        std::fs::write(&partial, serde_json::to_vec(self)?)?;
        std::fs::rename(partial, self.directory.join(FILE))?;
        let devices = self.device_path.as_deref().and_then(Path::parent);
        devices
            .into_iter()
            .chain(self.staging_path.as_deref())
            .try_for_each(std::fs::create_dir_all)
    }

    /// Removes the target, never recursively: it fails if the volume is still mounted there.
    pub(crate) fn remove_target(&self) -> io::Result<()> {
        let removed = match &self.device_path {
            Some(device) => std::fs::remove_file(device),
            None => std::fs::remove_dir(self.target()),
        };
        removed.or_else(
            |error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) },
        )
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        // Fails while another pod has the device.
        let _ = self.device_path.as_deref().and_then(Path::parent).map(std::fs::remove_dir);
        std::fs::remove_file(self.directory.join(FILE))?;
        std::fs::remove_dir(&self.directory)
    }
}

/// The directory of a pod's CSI volumes below the kubelet's root directory.
pub(crate) fn pod_directory(root: &Path, uid: &str) -> PathBuf {
    root.join("pods").join(uid).join(crate::pod_dirs::CSI)
}

pub(crate) fn of_pod(root: &Path, uid: &str) -> Vec<Record> {
    let read = |directory: PathBuf| {
        let record = serde_json::from_slice(&std::fs::read(directory.join(FILE)).ok()?).ok()?;
        Some(Record { directory, ..record })
    };
    let entries = std::fs::read_dir(pod_directory(root, uid)).into_iter().flatten().flatten();
    entries.filter_map(|entry| read(entry.path())).collect()
}

pub(crate) fn all(root: &Path) -> Vec<Record> {
    let pods = std::fs::read_dir(root.join("pods")).into_iter().flatten().flatten();
    pods.flat_map(|pod| of_pod(root, &pod.file_name().to_string_lossy())).collect()
}
