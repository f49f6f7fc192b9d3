//! Creates and deletes the data of this node's `kijabi/local-path` volumes: disk images or plain
//! directories.
//!
//! The finalizer is removed last, so a PersistentVolume outlives its data. While the agent is down,
//! both remain.

mod discard;

use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::anyhow;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::cache::spawn_watch;
use kijabi_client::volumes::{PROVISIONED_BY, annotation, phase_of};
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_common::tasks::Shutdown;
use kijabi_model::well_known::{
    LOCAL_PATH as PROVISIONER, LOCAL_PATH as FINALIZER, LOCAL_PATH as ROOT_NOTE, NODE_LABEL,
};
use kube::api::{Api, Patch, PatchParams, PostParams};
use kube::runtime::watcher;
use serde_json::json;

use super::disk_image::{self, DiskImage};
use super::{blocking, on_user_path};
use crate::limits::TRASH_SYNC_PERIOD;
use crate::quantity::units;

/// Annotation of a volume: [`PENDING`] from the provisioner, [`CREATED`] once the node has its data.
const DATA: &str = "kijabi/data";
const PENDING: &str = "pending";
const CREATED: &str = "created";

/// The bytes that a file or directory takes.
type Measure = fn(&Path) -> u64;

/// The volumes of one node.
#[derive(Clone)]
pub(crate) struct LocalPath {
    root: PathBuf,
    node: Arc<str>,
    started: Timestamp,
}

// Differs from Kubernetes: the path of a `local` volume of this provisioner may be an image file.
impl LocalPath {
    pub(crate) fn new(root: PathBuf, node: &str) -> Self {
        Self { root, node: node.into(), started: crate::time::now() }
    }

    /// The path of a volume that was made for this node; none if it is another kind of volume.
    fn own(&self, volume: &PersistentVolume) -> Option<PathBuf> {
        let of = |name| volume.metadata.labels.as_ref()?.get(name).map(String::as_str);
        let is_own = annotation(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER)
            && of(NODE_LABEL) == Some(&*self.node);
        let path = PathBuf::from(&volume.spec.as_ref()?.local.as_ref()?.path);
        // Write access to PersistentVolumes must not allow creating or deleting other directories.
        let (directory, name) = (path.parent()?, path.file_name()?);
        // The data directory may have been moved, with a link left in its place.
        let is_moved = || {
            directory.file_name() == self.root.file_name()
                && directory.parent().and_then(|it| it.canonicalize().ok()).as_deref()
                    == self.root.parent()
        };
        (is_own && (directory == self.root || is_moved())).then(|| self.root.join(name))
    }

    /// Whether the volume has never had data.
    fn is_new(&self, volume: &PersistentVolume) -> bool {
        match annotation(&volume.metadata, DATA) {
            Some(state) => state == PENDING,
            // From an older provisioner. Had this agent created the data, it would have noted it.
            None => {
                volume.metadata.creation_timestamp.as_ref().is_some_and(|it| it.0 > self.started)
            }
        }
    }

    /// The path of the volume if it is this node's. A new volume is created; one that has lost its
    /// data is an error.
    pub(super) async fn ensure_volume(
        &self,
        volume: &PersistentVolume,
        client: Option<&kube::Client>,
    ) -> anyhow::Result<Option<PathBuf>> {
        let Some(path) = self.own(volume) else { return Ok(None) };
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        self.restore(volume).await?;
        if !self.is_new(volume) {
            return match on_user_path(path.clone(), |it| Ok(it.try_exists())).await? {
                Ok(true) => Ok(Some(path)),
                Ok(false) => Err(anyhow!(
                    "the data of volume {name} is missing from {}: restore it, or start with an \
                     empty volume: kubectl annotate --overwrite pv {name} {DATA}={PENDING}",
                    path.display()
                )),
                Err(error) => Err(anyhow!("{}: {error}", path.display())),
            };
        }
        let (root, bytes) = (self.root.clone(), enforced_bytes(volume));
        let path = blocking(move || match make(&root, &path, bytes) {
            Ok(()) => Ok(path),
            Err(error) => Err(anyhow!("{}: {error}", path.display())),
        })
        .await?;
        // Before any pod writes to it.
        if let Some(client) = client {
            mark_created(&Api::all(client.clone()), volume).await?;
        }
        Ok(Some(path))
    }

    /// Publishes the volume root on the Node, and removes the data of deleted volumes until
    /// `shutdown`.
    pub(crate) async fn run(self, client: kube::Client, measure: Measure, shutdown: Shutdown) {
        let (cache, queue) = (Cache::<PersistentVolume>::new(&[]), Arc::new(WorkQueue::new()));
        cache.feed(&queue);
        let own = watcher::Config::default().labels(&format!("{NODE_LABEL}={}", self.node));
        let all: Api<PersistentVolume> = Api::all(client.clone());
        spawn_watch("local-volumes", all.clone(), own, cache.clone(), shutdown.clone());
        let work = async {
            self.announce(&client).await;
            let mut ticks = kijabi_common::clock::every(TRASH_SYNC_PERIOD);
            loop {
                let key: Key = tokio::select! {
                    key = queue.next() => key,
                    _ = ticks.tick() => {
                        if let Err(error) = self.sync_trash(&client).await {
                            tracing::warn!(%error, "trash sync failed, retrying");
                        }
                        continue;
                    }
                };
                let outcome = match cache.get(&key) {
                    Some(volume) => self.follow(&all, &volume, measure).await,
                    None => Ok(()),
                };
                queue.done(&key);
                match outcome {
                    Ok(()) => drop(queue.forget(&key)),
                    Err(error) => {
                        tracing::warn!(volume = %key, %error, "local volume sync failed, retrying");
                        queue.retry(key);
                    }
                }
            }
        };
        tokio::select! {
            () = shutdown.wait() => {}
            () = work => {}
        }
    }

    async fn announce(&self, client: &kube::Client) {
        let nodes: Api<Node> = Api::all(client.clone());
        let note = json!({"metadata": {"annotations": {ROOT_NOTE: self.root}}});
        while let Err(error) =
            nodes.patch(&self.node, &PatchParams::default(), &Patch::Merge(&note)).await
        {
            tracing::debug!(%error, "the node does not say yet where its volumes are");
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    }

    async fn follow(
        &self,
        volumes: &Api<PersistentVolume>,
        volume: &PersistentVolume,
        measure: Measure,
    ) -> anyhow::Result<()> {
        let finalizers = volume.metadata.finalizers.as_deref().unwrap_or_default();
        let is_due = volume.metadata.deletion_timestamp.is_some()
            && finalizers.iter().any(|one| one == FINALIZER)
            && phase_of(volume) != "Bound";
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        if !is_due {
            self.restore(volume).await?;
            let is_noted = annotation(&volume.metadata, DATA) == Some(CREATED);
            if let Some(path) = self.own(volume).filter(|_| !is_noted)
                && on_user_path(path, |it| Ok(it.exists())).await?
            {
                mark_created(volumes, volume).await?;
            }
            return Ok(());
        }
        let spec = volume.spec.as_ref();
        let policy = spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        if let Some(path) = self.own(volume).filter(|_| policy == Some("Delete")) {
            // The cache may lack a change to `Retain`, or a new claim.
            let live = volumes.get_opt(name).await?;
            if live
                .is_none_or(|it| it.metadata.resource_version != volume.metadata.resource_version)
            {
                return Ok(());
            }
            self.discard(&volumes.clone().into_client(), name, path, measure).await?;
        }
        let mut freed = volume.clone();
        freed.metadata.finalizers.get_or_insert_default().retain(|one| one != FINALIZER);
        match volumes.replace(name, &PostParams::default(), &freed).await {
            // Deleted or modified: the watch requeues it.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            outcome => Ok(outcome.map(drop)?),
        }
    }
}

async fn mark_created(
    volumes: &Api<PersistentVolume>,
    volume: &PersistentVolume,
) -> anyhow::Result<()> {
    let (name, uid) = (volume.metadata.name.as_deref().unwrap_or_default(), &volume.metadata.uid);
    let patch = Patch::Merge(json!({"metadata": {"uid": uid, "annotations": {DATA: CREATED}}}));
    let patched = volumes.patch(name, &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(|error| anyhow!("cannot annotate volume {name}: {error}"))
}

/// The size of a volume that is to have a file system of its own.
pub(super) fn enforced_bytes(volume: &PersistentVolume) -> Option<u64> {
    let spec = volume.spec.as_ref()?;
    spec.local.as_ref()?.fs_type.as_ref()?;
    let bytes = units(spec.capacity.as_ref()?.get("storage")?);
    Some(bytes.map_or(u64::MAX, i64::unsigned_abs))
}

/// Everybody in a pod may write to the volume. Other users of the node do not get past `root`.
fn make(root: &Path, path: &Path, bytes: Option<u64>) -> std::io::Result<()> {
    if path.try_exists()? {
        return Ok(());
    }
    if let Some(bytes) = bytes {
        match disk_image::check_support() {
            Ok(()) => return DiskImage::lock(path)?.create(bytes),
            Err(reason) => {
                tracing::warn!(path = %path.display(), reason = reason.to_string(), "the volume's size is not enforced");
            }
        }
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(root)?;
    std::fs::create_dir(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777))?;
    // Once it is noted as created, a volume that a power cut has taken counts as lost.
    [path, root].into_iter().try_for_each(|it| std::fs::File::open(it)?.sync_all())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_folders_of_this_node_below_its_root_are_made_or_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("volumes");
        let folders = LocalPath::new(root.clone(), "a");
        let volume = |path: PathBuf, node: &str, by: &str| -> PersistentVolume {
            serde_json::from_value(json!({
                "metadata": {"labels": {NODE_LABEL: node},
                    "annotations": {PROVISIONED_BY: by, DATA: PENDING}},
                "spec": {"local": {"path": path}}}))
            .unwrap()
        };
        for (path, node, by, is_own) in [
            (root.join("pvc-1"), "a", PROVISIONER, true),
            (root.join("pvc-1"), "b", PROVISIONER, false),
            (root.join("pvc-1"), "a", "other", false),
            (root.clone(), "a", PROVISIONER, false),
            (root.join("../x"), "a", PROVISIONER, false),
            (root.join("x/../../y"), "a", PROVISIONER, false),
            (PathBuf::from("/etc"), "a", PROVISIONER, false),
        ] {
            let found = folders.own(&volume(path.clone(), node, by));
            assert_eq!(found, is_own.then(|| path.clone()), "{path:?} {node} {by}");
        }
        let link = folder.path().join("link");
        std::os::unix::fs::symlink(folder.path(), &link).unwrap();
        let moved = volume(link.join("volumes/pvc-1"), "a", PROVISIONER);
        assert_eq!(folders.own(&moved), Some(root.join("pvc-1")));
        let own = volume(root.join("pvc-1"), "a", PROVISIONER);
        let made = folders.ensure_volume(&own, None).await.unwrap().unwrap();
        std::fs::write(made.join("data"), "x").unwrap();
        folders.ensure_volume(&own, None).await.unwrap();
        assert!(made.join("data").exists(), "what is there stays");
        assert_eq!(std::fs::metadata(&made).unwrap().permissions().mode() & 0o777, 0o777);

        std::fs::remove_dir_all(&made).unwrap();
        let (mut noted, mut older) = (own.clone(), own);
        noted.metadata.annotations.as_mut().unwrap().insert(DATA.into(), CREATED.into());
        older.metadata.annotations.as_mut().unwrap().remove(DATA);
        older.metadata.creation_timestamp =
            serde_json::from_value(json!("2020-01-01T00:00:00Z")).unwrap();
        for lost in [noted, older] {
            let error = folders.ensure_volume(&lost, None).await.unwrap_err().to_string();
            assert!(error.contains("is missing from") && !made.exists(), "{error}");
        }
    }
}
