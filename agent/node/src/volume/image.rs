//! Image volumes (KEP-4639): a read-only snapshot of an image, mounted into the pod's directory.
//!
//! containerd supports them through CRI only from 2.1 on, so the snapshot is mounted with `ctr`.
// Differs from Kubernetes: image volumes need containerd; any version from 1.6 on will do.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use serde::{Deserialize, Serialize};

use crate::limits::RUNTIME_CALL_MAX;

/// Extension of the file next to a mount point that records which containerd owns the snapshot.
const RECORD: &str = "json";

/// Mounts the images of one containerd.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Mounter {
    pub(crate) socket: String,
    pub(crate) snapshotter: String,
}

/// The directory of a pod's image volumes.
pub(super) fn directory(pod_folder: &Path) -> PathBuf {
    pod_folder.join("volumes/kubernetes.io~image")
}

impl Mounter {
    /// Mounts the image with this id at `place`.
    pub(crate) async fn mount(&self, image: &str, place: &Path) -> anyhow::Result<()> {
        let record = serde_json::json!(self).to_string();
        std::fs::create_dir_all(place)
            .and_then(|()| {
                kijabi_files::replace(&place.with_extension(RECORD), record.as_bytes(), 0o644)
            })
            .map_err(|error| anyhow!("{}: {error}", place.display()))?;
        let (key, snapshotter) = (place.to_string_lossy(), self.snapshotter.as_str());
        self.ctr(&["images", "mount", "--snapshotter", snapshotter, image, &key]).await?;
        // The lease that `ctr` takes expires after a day. As a root of containerd's garbage
        // collection the snapshot keeps its layers even if the image is removed.
        let root = "containerd.io/gc.root=kijabi";
        self.ctr(&["snapshots", "--snapshotter", snapshotter, "label", &key, root]).await
    }

    async fn ctr(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let all =
            [&["--address", self.socket.as_str(), "--namespace", "k8s.io"], arguments].concat();
        let run =
            tokio::time::timeout(RUNTIME_CALL_MAX, crate::command::with_input("ctr", &all, ""));
        Ok(run.await.map_err(|error| anyhow!("ctr: {error}"))??)
    }
}

/// Unmounts a pod's image volumes and releases their snapshots.
pub(super) async fn release(pod_folder: &Path) {
    let entries = std::fs::read_dir(directory(pod_folder)).into_iter().flatten().flatten();
    let paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    for path in paths {
        let record = std::fs::read(&path).unwrap_or_default();
        let Ok(mounter) = serde_json::from_slice::<Mounter>(&record) else { continue };
        let key = path.with_extension("").display().to_string();
        let arguments = ["images", "unmount", "--snapshotter", &mounter.snapshotter, "--rm", &key];
        if let Err(error) = mounter.ctr(&arguments).await {
            tracing::warn!(
                error = error.to_string(),
                "cannot release the snapshot of an image volume"
            );
        }
    }
}
