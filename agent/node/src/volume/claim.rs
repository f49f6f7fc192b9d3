//! Resolves claims to their volumes, and sets up persistent, NFS and CSI volumes once per pod.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, NFSVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod, Volume,
};
use kijabi_client::Key;
use kijabi_client::volumes::{claim_name, is_bound_to, is_made_for, volume_of};
use parking_lot::Mutex;

use super::holders::Holders;
use super::inventory::{Found, InUse, Inventory};
use super::local_path::{LocalPath, enforced_bytes};
use super::sized::SizedVolume;
use super::{Space, blocking, csi, expand, host_path, is_mounted, on_user_path, ownership};
use crate::api::{ApiError, ObjectSource};
use crate::csi::Drivers;
use crate::limits::{NFS_MOUNT_MAX, OBJECT_SYNC_MAX};
use crate::pod_dirs::{DISK_IMAGES, LOCAL, NFS, PodDir};

/// The retry delay. The node authorizer allows reading a claim only once it has seen a pod here
/// that uses it.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Holds a marker for each volume whose `fsGroup` was applied. Relative to a pod's directory.
const OWNED: &str = "owned-volumes";

/// The volumes that are set up, by pod UID and volume name.
#[derive(Clone)]
pub(super) struct Claims {
    ready: Arc<Mutex<BTreeMap<(String, String), Ready>>>,
    local_path: LocalPath,
    pub(super) drivers: Drivers,
    pub(super) inventory: Arc<Inventory>,
    pub(super) holders: Holders,
}

/// A volume that has been set up for a pod.
#[derive(Clone)]
enum Ready {
    Path(PathBuf),
    Sized(SizedVolume),
    /// With the claim's capacity in bytes when it was last read.
    Csi(Arc<csi::Published>, Option<i64>),
}

/// The storage that backs a volume.
enum Backing {
    Directory(PathBuf),
    /// A `local-path` volume with a size, and its claim.
    Sized(PathBuf, Key),
    Device(PathBuf),
    HostPath(HostPathVolumeSource),
    Nfs(NFSVolumeSource, Vec<String>),
    Csi(Box<csi::VolumeSpec>),
}

impl Backing {
    fn found(&self, pod: &Pod, volume: &Volume) -> Found {
        let (plugin, is_measured) = match self {
            Self::Directory(_) | Self::Sized(..) => ("local-volume".to_owned(), true),
            Self::Device(_) => ("local-volume".to_owned(), false),
            Self::HostPath(_) => ("host-path".to_owned(), false),
            Self::Nfs(..) => ("nfs".to_owned(), true),
            Self::Csi(wanted) => (format!("csi:{}", wanted.source.driver), !wanted.is_block),
        };
        let Key { namespace, name } = Key::of(pod);
        let claim = claim_name(&name, volume).filter(|_| is_measured);
        let claim = claim.map(|claim| Key::new(namespace, claim));
        Found { plugin: format!("kubernetes.io/{plugin}"), claim }
    }
}

impl Claims {
    pub(super) fn new(local_path: LocalPath, drivers: Drivers, pods: PathBuf) -> Self {
        let holders = Holders::new(pods);
        Self { ready: Arc::default(), local_path, drivers, inventory: Arc::default(), holders }
    }

    /// Whether this module handles the volume.
    pub(super) fn has(volume: &Volume) -> bool {
        volume.persistent_volume_claim.is_some()
            || volume.ephemeral.is_some()
            || volume.nfs.is_some()
            || volume.csi.is_some()
    }

    /// The usage of a volume as its CSI driver reports it; `None` if it has no driver that does.
    pub(super) async fn driver_stats(&self, volume: &InUse) -> Option<anyhow::Result<Space>> {
        let key = (volume.pod_uid.clone(), volume.name.clone());
        let ready = self.ready.lock().get(&key).cloned();
        let Some(Ready::Csi(published, _)) = ready else { return None };
        let driver =
            self.drivers.get(&published.record.driver_name).ok().filter(|it| it.has_stats())?;
        Some(published.space(&driver).await)
    }

    /// Tears down a pod's volumes.
    pub(super) async fn release_all(&self, uid: &str) -> anyhow::Result<()> {
        csi::unmount(&self.drivers, uid).await?;
        self.ready.lock().retain(|(of, _), _| of != uid);
        Ok(self.holders.release(uid)?)
    }

    /// The volume's host path, after setting it up if necessary.
    pub(super) async fn place(
        &self,
        pod: &Pod,
        volume: &Volume,
        dir: &PodDir,
        source: &dyn ObjectSource,
    ) -> anyhow::Result<PathBuf> {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let key = (uid, volume.name.clone());
        let known = self.ready.lock().get(&key).cloned();
        let is_new = known.is_none();
        let mut ready = match known {
            Some(ready) => ready,
            None => Box::pin(self.set_up(pod, volume, dir, source)).await?,
        };
        let place = match &mut ready {
            Ready::Path(path) => path.clone(),
            Ready::Sized(sized) => {
                Box::pin(sized.expand(self.drivers.client.get(), source)).await;
                sized.place.clone()
            }
            Ready::Csi(published, bytes) => {
                if !is_new {
                    Box::pin(published.republish(&self.drivers, pod, source)).await?;
                }
                let Key { namespace, name } = Key::of(pod);
                if let Some(claim) = claim_name(&name, volume) {
                    let claim = Key::new(namespace, claim);
                    Box::pin(expand::reconcile(&self.drivers, published, &claim, bytes, source))
                        .await?;
                }
                published.record.target()
            }
        };
        self.ready.lock().insert(key, ready);
        Ok(place)
    }

    async fn set_up(
        &self,
        pod: &Pod,
        volume: &Volume,
        dir: &PodDir,
        source: &dyn ObjectSource,
    ) -> anyhow::Result<Ready> {
        let own = volume.name.clone();
        let (name, backing) = match volume {
            Volume { nfs: Some(nfs), .. } => (own, Backing::Nfs(nfs.clone(), Vec::new())),
            Volume { csi: Some(inline), .. } => {
                (own, Backing::Csi(Box::new(csi::VolumeSpec::inline(pod, &volume.name, inline))))
            }
            _ => self.find(pod, volume, source).await?,
        };
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        self.inventory.wanted(uid, &volume.name, backing.found(pod, volume));
        let place = match backing {
            Backing::HostPath(host) => {
                on_user_path(host.path.clone().into(), move |_| host_path(&host)).await?
            }
            Backing::Device(path) => path,
            Backing::Directory(path) => {
                let path = apply_fs_group(pod, volume, path, dir).await?;
                show(dir, path, Path::new(LOCAL).join(name)).await?
            }
            Backing::Sized(path, claim) => {
                let usual = Path::new(LOCAL).join(name);
                let target = dir.mount_point(&usual, &Path::new(DISK_IMAGES).join(&volume.name));
                let open = move |path: &Path| Ok(SizedVolume::new(claim, path.to_owned(), target));
                let sized = on_user_path(path, open).await?;
                sized.mount(self.drivers.client.get(), source).await?;
                apply_fs_group(pod, volume, sized.place.clone(), dir).await?;
                show(dir, sized.place.clone(), usual).await?;
                return Ok(Ready::Sized(sized));
            }
            Backing::Nfs(nfs, options) => {
                let usual = Path::new(NFS).join(name);
                let target = dir.mount_point(&usual, &Path::new(NFS).join(&volume.name));
                show(dir, mount_nfs(&nfs, options, target).await?, usual).await?
            }
            Backing::Csi(wanted) => {
                let group = group_of(pod).filter(|_| !is_read_only(volume));
                let published = csi::mount(&self.drivers, pod, &wanted, group, source).await?;
                return Ok(Ready::Csi(Arc::new(published), None));
            }
        };
        Ok(Ready::Path(place))
    }

    /// The name of the PersistentVolume, and what it is.
    async fn find(
        &self,
        pod: &Pod,
        volume: &Volume,
        source: &dyn ObjectSource,
    ) -> anyhow::Result<(String, Backing)> {
        let part = |part: &Option<String>| part.clone().unwrap_or_default();
        let (namespace, name) = (part(&pod.metadata.namespace), part(&pod.metadata.name));
        let claim = claim_name(&name, volume).unwrap_or_default();
        let found = with_retries(|| source.claim(&namespace, &claim)).await?;
        let found = found.ok_or_else(|| anyhow!("persistentvolumeclaim {claim:?} not found"))?;
        if volume.ephemeral.is_some() && !is_made_for(&found, pod) {
            bail!(
                "PVC {namespace}/{claim} was not created for pod {namespace}/{name} \
                 (pod is not owner)"
            );
        }
        let bound = bound_volume(&found)?;
        let persistent = with_retries(|| source.volume(bound)).await?;
        let persistent =
            persistent.ok_or_else(|| anyhow!("persistentvolume {bound:?} not found"))?;
        if !is_bound_to(&persistent, &found) {
            bail!("volume {bound:?} is not bound to claim {claim:?}");
        }
        check_mode(pod, &volume.name, is_block(&persistent))?;
        self.hold(pod, Key::of(&found), &persistent).await?;
        let backing =
            match self.local_path.ensure_volume(&persistent, self.drivers.client.get()).await? {
                Some(path) if enforced_bytes(&persistent).is_some() => {
                    Backing::Sized(path, Key::of(&found))
                }
                _ => Self::backing(persistent, is_read_only(volume)).await?,
            };
        Ok((bound.to_owned(), backing))
    }

    /// The scheduler's check of `ReadWriteOncePod` misses pods that name their node or have left the API.
    async fn hold(&self, pod: &Pod, claim: Key, volume: &PersistentVolume) -> anyhow::Result<()> {
        let modes = volume.spec.as_ref().and_then(|it| it.access_modes.as_deref());
        let is_exclusive = matches!(modes, Some([only]) if only == "ReadWriteOncePod");
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let holders = self.holders.clone();
        blocking(move || holders.take(&uid, &claim, is_exclusive)).await
    }

    async fn backing(volume: PersistentVolume, read_only: bool) -> anyhow::Result<Backing> {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let is_block = is_block(&volume);
        let mut spec = volume.spec.unwrap_or_default();
        if let Some(local) = spec.local {
            let path = PathBuf::from(local.path);
            let shown = path.display().to_string();
            let found = on_user_path(path.clone(), |path| Ok(path.metadata())).await?;
            let found = found.map_err(|error| match error.kind() {
                std::io::ErrorKind::NotFound => anyhow!("path {shown:?} does not exist"),
                _ => anyhow!("path {shown:?}: {error}"),
            })?;
            return match (is_block, found.file_type().is_block_device()) {
                (true, true) => Ok(Backing::Device(path)),
                (false, false) => Ok(Backing::Directory(path)),
                (true, false) => Err(anyhow!("path {shown:?} is not a block device")),
                (false, true) => Err(anyhow!("path {shown:?} is a block device; mount it first")),
            };
        }
        if let Some(host) = spec.host_path {
            return Ok(Backing::HostPath(host));
        }
        if let Some(nfs) = spec.nfs {
            return Ok(Backing::Nfs(nfs, spec.mount_options.unwrap_or_default()));
        }
        if let Some(mut csi) = spec.csi.take() {
            csi.read_only = Some(read_only || csi.read_only.unwrap_or_default());
            let wanted = csi::VolumeSpec::persistent(name, csi, spec);
            return Ok(Backing::Csi(Box::new(wanted)));
        }
        Err(anyhow!("the kind of persistent volume {name:?} is not supported by this node"))
    }
}

async fn show(dir: &PodDir, place: PathBuf, relative: PathBuf) -> anyhow::Result<PathBuf> {
    let dir = dir.clone();
    blocking(move || {
        dir.show(&place, &relative);
        Ok(place)
    })
    .await
}

fn is_block(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()) == Some("Block")
}

/// Checks that containers use a raw block volume as a device, and any other as a mount.
fn check_mode(pod: &Pod, name: &str, is_block: bool) -> anyhow::Result<()> {
    let mut containers =
        pod.spec.iter().flat_map(|it| it.init_containers.iter().flatten().chain(&it.containers));
    let (mode, field, is_misused) = if is_block {
        (
            "Block",
            "volumeMounts",
            containers.any(|it| it.volume_mounts.iter().flatten().any(|it| it.name == name)),
        )
    } else {
        (
            "Filesystem",
            "volumeDevices",
            containers.any(|it| it.volume_devices.iter().flatten().any(|it| it.name == name)),
        )
    };
    if is_misused {
        bail!("volume {name} has volumeMode {mode}, but is specified in {field}");
    }
    Ok(())
}

/// The volume of a claim whose binding is complete.
fn bound_volume(claim: &PersistentVolumeClaim) -> anyhow::Result<&str> {
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let bound = volume_of(claim).filter(|_| phase == Some("Bound"));
    bound.ok_or_else(|| anyhow!("PVC {name:?} is not bound"))
}

/// Retries a failing read for a short time.
async fn with_retries<T, F>(ask: impl Fn() -> F) -> anyhow::Result<Option<T>>
where
    F: Future<Output = Result<Option<T>, ApiError>>,
{
    let start = kijabi_common::clock::now();
    loop {
        match ask().await {
            Ok(found) => return Ok(found),
            Err(error) if start.elapsed() > OBJECT_SYNC_MAX => return Err(error.into()),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// `fsGroup`.
fn group_of(pod: &Pod) -> Option<u32> {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    context.and_then(|it| it.fs_group).and_then(|id| u32::try_from(id).ok())
}

/// Applies `fsGroup` once per pod. A marker directory records that across restarts of the agent.
async fn apply_fs_group(
    pod: &Pod,
    volume: &Volume,
    path: PathBuf,
    dir: &PodDir,
) -> anyhow::Result<PathBuf> {
    let mark = dir.path.join(OWNED).join(&volume.name);
    // Where earlier releases put it.
    let former = dir.path.join(LOCAL).join(&volume.name);
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let checks_root_only = context.and_then(|it| it.fs_group_change_policy.as_deref());
    let checks_root_only = checks_root_only == Some("OnRootMismatch");
    let group = group_of(pod).filter(|_| !is_read_only(volume));
    blocking(move || {
        if let Some(group) = group
            && !mark.exists()
            && (!former.exists() || is_mounted(&former)?)
            && !(checks_root_only && ownership::root_matches(&path, group))
        {
            ownership::set_group(&path, group)?;
        }
        std::fs::create_dir_all(&mark)?;
        Ok(path)
    })
    .await
}

/// Whether no container of the pod may write to the volume.
pub(crate) fn is_read_only(volume: &Volume) -> bool {
    let of_claim = volume.persistent_volume_claim.as_ref().and_then(|it| it.read_only);
    let of_nfs = volume.nfs.as_ref().and_then(|it| it.read_only);
    let of_csi = volume.csi.as_ref().and_then(|it| it.read_only);
    of_claim.or(of_nfs).or(of_csi).unwrap_or_default()
}

async fn mount_nfs(
    nfs: &NFSVolumeSource,
    mut options: Vec<String>,
    target: PathBuf,
) -> anyhow::Result<PathBuf> {
    if is_mounted(&target)? {
        return Ok(target);
    }
    std::fs::create_dir_all(&target)?;
    if nfs.read_only.unwrap_or_default() {
        options.push("ro".to_owned());
    }
    let server = if nfs.server.contains(':') {
        format!("[{}]", nfs.server.trim_matches(['[', ']']))
    } else {
        nfs.server.clone()
    };
    let mut command = crate::command::command("mount");
    command.args(["-t", "nfs"]).kill_on_drop(true);
    if !options.is_empty() {
        command.arg("-o").arg(options.join(","));
    }
    // `--` keeps values from the API from being parsed as options.
    command.arg("--").arg(kijabi_common::ip::host_port(&server, &nfs.path)).arg(&target);
    let output = tokio::time::timeout(NFS_MOUNT_MAX, command.output()).await;
    let output = output.map_err(|_| anyhow!("mount: {server} does not respond"))?;
    let output = output.map_err(|error| anyhow!("mount: {error}"))?;
    if output.status.success() {
        return Ok(target);
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(anyhow!("mount failed: {}\nOutput: {}", output.status, why.trim()))
}
