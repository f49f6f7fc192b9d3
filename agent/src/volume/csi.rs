//! Volumes of CSI drivers: made ready for the node, then for each pod, and given back in that order.
//!
//! Owns: what a driver is told, and the record of what it has done. The record lies beside the volume, so
//! that an agent that was started anew can give back what an earlier one had mounted. Must not know: who
//! attaches volumes to nodes.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, Pod, SecretReference,
};
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::ownership;
use crate::api::ObjectSource;
use crate::csi::wire::{AccessMode, MountVolume, PublishVolume, Stage, Undo, VolumeCapability};
use crate::csi::{Driver, Drivers};
use crate::limits::ATTACH_MAX;

/// How often it is asked whether a volume is attached.
const ASK_EVERY: Duration = Duration::from_millis(500);
const RECORD: &str = "vol_data.json";

/// What was done for a pod's volume.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    driver_name: String,
    volume_handle: String,
    /// Where it was made ready for the node, if the driver does that.
    staging_path: Option<PathBuf>,
}

/// A volume as a pod needs it.
pub(super) struct Wanted {
    /// The name of its folder among the pod's.
    pub(super) name: String,
    source: CSIPersistentVolumeSource,
    access_modes: Vec<String>,
    mount_options: Vec<String>,
    is_ephemeral: bool,
}

impl Wanted {
    /// The volume that stands behind a claim.
    pub(super) fn persistent(
        name: String,
        source: CSIPersistentVolumeSource,
        access_modes: Vec<String>,
        mount_options: Vec<String>,
    ) -> Self {
        Self { name, source, access_modes, mount_options, is_ephemeral: false }
    }

    /// A volume that a pod has for itself.
    pub(super) fn inline(pod: &Pod, name: &str, inline: &CSIVolumeSource) -> Self {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let place = pod.metadata.namespace.clone();
        let secret = inline.node_publish_secret_ref.as_ref();
        // The same in each try, and another one for each pod.
        let id = hex(&[name, place.as_deref().unwrap_or_default(), uid]);
        let source = CSIPersistentVolumeSource {
            driver: inline.driver.clone(),
            volume_handle: format!("csi-{id}"),
            fs_type: inline.fs_type.clone(),
            read_only: inline.read_only,
            volume_attributes: inline.volume_attributes.clone(),
            node_publish_secret_ref: secret
                .map(|it| SecretReference { name: Some(it.name.clone()), namespace: place }),
            ..CSIPersistentVolumeSource::default()
        };
        let access_modes = vec!["ReadWriteOnce".to_owned()];
        let name = name.to_owned();
        Self { name, source, access_modes, mount_options: Vec::new(), is_ephemeral: true }
    }

    fn capability(&self, driver: &Driver, group: Option<u32>) -> VolumeCapability {
        let has = |mode: &str| self.access_modes.iter().any(|one| one == mode);
        let mode = if has("ReadWriteMany") {
            5
        } else if has("ReadOnlyMany") {
            3
        } else if !driver.knows_one_pod() {
            1
        } else if has("ReadWriteOncePod") {
            6
        } else {
            7
        };
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone().unwrap_or_default(),
            mount_flags: self.mount_options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        VolumeCapability { mount: Some(mount), access_mode: Some(AccessMode { mode }) }
    }
}

/// The lower-case digits of a hash of texts.
fn hex(texts: &[&str]) -> String {
    use std::fmt::Write as _;

    let mut hash = Sha256::new();
    for text in texts {
        hash.update(text);
    }
    hash.finalize().iter().fold(String::new(), |mut out, byte| {
        let _ = write!(out, "{byte:02x}");
        out
    })
}

// Differs from Kubernetes: a volume that grows while it is mounted is not told to its driver on the node.
/// Makes a volume ready for a pod, and gives its place.
pub(super) async fn mount(
    drivers: &Drivers,
    pod: &Pod,
    wanted: &Wanted,
    group: Option<u32>,
    source: &dyn ObjectSource,
) -> Result<PathBuf, String> {
    let csi = &wanted.source;
    let driver = drivers.get(&csi.driver)?;
    let about = source.csi_driver(&csi.driver).await.map_err(|error| error.to_string())?;
    let about = about.map(|driver| driver.spec).unwrap_or_default();
    let modes = about.volume_lifecycle_modes.as_deref().unwrap_or_default();
    if wanted.is_ephemeral && !modes.iter().any(|mode| mode == "Ephemeral") {
        let name = &csi.driver;
        return Err(format!("volume mode \"Ephemeral\" not supported by driver {name}"));
    }
    let publish_context = if wanted.is_ephemeral || about.attach_required == Some(false) {
        HashMap::new()
    } else {
        attached(drivers, csi, source).await?
    };
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let folder = folder_of(drivers.root(), uid).join(&wanted.name);
    let target = folder.join("mount");
    let staging_path = (driver.stages() && !wanted.is_ephemeral).then(|| {
        let place = drivers.root().join("plugins/kubernetes.io/csi").join(&csi.driver);
        place.join(hex(&[&csi.volume_handle])).join("globalmount")
    });
    let record = Record {
        driver_name: csi.driver.clone(),
        volume_handle: csi.volume_handle.clone(),
        staging_path: staging_path.clone(),
    };
    let _turn = drivers.turn(&csi.volume_handle).await;
    // Before the driver does anything: what it did must be found again.
    let io = |error: std::io::Error| format!("{}: {error}", folder.display());
    std::fs::create_dir_all(&folder).map_err(io)?;
    std::fs::write(folder.join(RECORD), json!(record).to_string()).map_err(io)?;
    let mounts_group = group.filter(|_| driver.mounts_for_group());
    let capability = Some(wanted.capability(&driver, mounts_group));
    let attributes = csi.volume_attributes.clone().unwrap_or_default();
    let volume_context: HashMap<_, _> = attributes.into_iter().collect();
    let path_of = |path: &Path| path.display().to_string();
    let staging = staging_path.as_deref().map(path_of).unwrap_or_default();
    if let Some(staging_path) = &staging_path {
        std::fs::create_dir_all(staging_path).map_err(io)?;
        let request = Stage {
            volume_id: csi.volume_handle.clone(),
            publish_context: publish_context.clone(),
            staging_target_path: staging.clone(),
            volume_capability: capability.clone(),
            secrets: secrets(csi.node_stage_secret_ref.as_ref(), source).await?,
            volume_context: volume_context.clone(),
        };
        driver.stage(request).await?;
    }
    let mut for_pod = volume_context;
    for_pod.extend(about_pod(pod, &about, wanted.is_ephemeral, source).await?);
    let request = PublishVolume {
        volume_id: csi.volume_handle.clone(),
        publish_context,
        staging_target_path: staging,
        target_path: path_of(&target),
        volume_capability: capability,
        readonly: csi.read_only.unwrap_or_default(),
        secrets: secrets(csi.node_publish_secret_ref.as_ref(), source).await?,
        volume_context: for_pod,
    };
    driver.publish(request).await?;
    if let Some(group) = group.filter(|_| mounts_group.is_none() && is_given(&about, wanted)) {
        let place = target.clone();
        let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
        let policy = context.and_then(|it| it.fs_group_change_policy.as_deref());
        let is_by_top = policy == Some("OnRootMismatch");
        super::blocking(move || {
            if is_by_top && ownership::is_fine(&place, group) {
                return Ok(());
            }
            ownership::give(&place, group)
        })
        .await?;
    }
    Ok(target)
}

/// Whether the agent gives the volume's files to the pod's group.
fn is_given(about: &CSIDriverSpec, wanted: &Wanted) -> bool {
    let is_for_one = wanted.access_modes.iter().all(|mode| mode.starts_with("ReadWriteOnce"));
    let has_type = wanted.source.fs_type.as_ref().is_some_and(|it| !it.is_empty());
    let is_writable = !wanted.source.read_only.unwrap_or_default();
    match about.fs_group_policy.as_deref() {
        Some("File") => is_writable,
        Some("None") => false,
        _ => is_writable && is_for_one && has_type,
    }
}

/// Waits until a volume is attached to this node. The answer is for the driver.
async fn attached(
    drivers: &Drivers,
    csi: &CSIPersistentVolumeSource,
    source: &dyn ObjectSource,
) -> Result<HashMap<String, String>, String> {
    let name = format!("csi-{}", hex(&[&csi.volume_handle, &csi.driver, drivers.node()]));
    let start = kijabi_base::clock::now();
    loop {
        let found = source.attachment(&name).await.ok().flatten();
        // One that is being deleted still says "attached" until the volume is off.
        let found = found.filter(|one| one.metadata.deletion_timestamp.is_none());
        let found = found.and_then(|one| one.status);
        let failure =
            found.as_ref().and_then(|status| status.attach_error.as_ref()?.message.clone());
        if let Some(status) = found.filter(|status| status.attached) {
            return Ok(status.attachment_metadata.unwrap_or_default().into_iter().collect());
        }
        if start.elapsed() >= ATTACH_MAX {
            let why = failure.unwrap_or_else(|| "timed out waiting for the condition".to_owned());
            return Err(format!("volume {} is not attached: {why}", csi.volume_handle));
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

async fn secrets(
    reference: Option<&SecretReference>,
    source: &dyn ObjectSource,
) -> Result<HashMap<String, String>, String> {
    let Some(reference) = reference else { return Ok(HashMap::new()) };
    let part = |part: &Option<String>| part.clone().unwrap_or_default();
    let (namespace, name) = (part(&reference.namespace), part(&reference.name));
    let secret = source.secret(&namespace, &name).await.map_err(|error| error.to_string())?;
    let secret = secret.ok_or_else(|| format!("secret {namespace}/{name} not found"))?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(secret.data.unwrap_or_default().into_iter().map(|(key, it)| (key, text(it.0))).collect())
}

/// What a driver wants to know of the pod.
async fn about_pod(
    pod: &Pod,
    driver: &CSIDriverSpec,
    is_ephemeral: bool,
    source: &dyn ObjectSource,
) -> Result<HashMap<String, String>, String> {
    let mut about = HashMap::new();
    let meta = &pod.metadata;
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
    let (account, namespace) =
        (account.unwrap_or_default(), meta.namespace.clone().unwrap_or_default());
    if driver.pod_info_on_mount == Some(true) {
        for (key, value) in [
            ("pod.name", meta.name.clone().unwrap_or_default()),
            ("pod.namespace", namespace.clone()),
            ("pod.uid", meta.uid.clone().unwrap_or_default()),
            ("serviceAccount.name", account.clone()),
            ("ephemeral", is_ephemeral.to_string()),
        ] {
            about.insert(format!("csi.storage.k8s.io/{key}"), value);
        }
    }
    let mut tokens = serde_json::Map::new();
    for wanted in driver.token_requests.iter().flatten() {
        let bound = json!({"kind": "Pod", "apiVersion": "v1", "name": meta.name, "uid": meta.uid});
        let spec = TokenRequestSpec {
            audiences: (!wanted.audience.is_empty()).then(|| vec![wanted.audience.clone()]),
            expiration_seconds: wanted.expiration_seconds,
            bound_object_ref: serde_json::from_value(bound).ok(),
        };
        let request = TokenRequest { spec: Some(spec), ..TokenRequest::default() };
        let token = source.token(&namespace, &account, &request).await;
        let token = token.map_err(|error| error.to_string())?;
        tokens.insert(wanted.audience.clone(), json!(token));
    }
    if !tokens.is_empty() {
        let key = "csi.storage.k8s.io/serviceAccount.tokens";
        about.insert(key.to_owned(), serde_json::Value::from(tokens).to_string());
    }
    Ok(about)
}

fn folder_of(root: &Path, uid: &str) -> PathBuf {
    root.join("pods").join(uid).join("volumes/kubernetes.io~csi")
}

fn records(folder: &Path) -> Vec<(PathBuf, Record)> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let read = |folder: PathBuf| {
        let text = std::fs::read_to_string(folder.join(RECORD)).ok()?;
        Some((folder, serde_json::from_str(&text).ok()?))
    };
    entries.filter_map(|entry| read(entry.path())).collect()
}

/// Whether another volume of a pod uses what was made ready for the node.
fn is_used(root: &Path, staging_path: &Path, but: &Path) -> bool {
    let pods = std::fs::read_dir(root.join("pods")).into_iter().flatten().flatten();
    let mut all = pods.flat_map(|pod| records(&pod.path().join("volumes/kubernetes.io~csi")));
    all.any(|(folder, record)| {
        folder != but && record.staging_path.as_deref() == Some(staging_path)
    })
}

/// Gives a pod's volumes back to their drivers.
pub(super) async fn unmount(drivers: &Drivers, uid: &str) -> Result<(), String> {
    for (folder, record) in records(&folder_of(drivers.root(), uid)) {
        let driver = drivers.get(&record.driver_name)?;
        let _turn = drivers.turn(&record.volume_handle).await;
        let undo = |path: &Path| Undo {
            volume_id: record.volume_handle.clone(),
            path: path.display().to_string(),
        };
        let target = folder.join("mount");
        driver.unpublish(undo(&target)).await?;
        // Only empty folders: a volume that is still mounted keeps its data.
        let _ = std::fs::remove_dir(&target);
        if let Some(staging) = &record.staging_path
            && !is_used(drivers.root(), staging, &folder)
        {
            driver.unstage(undo(staging)).await?;
            let _ = std::fs::remove_dir(staging);
            let _ = staging.parent().map(std::fs::remove_dir);
        }
        // Last, so that whatever fails is done again.
        let io = |error: std::io::Error| format!("{}: {error}", folder.display());
        std::fs::remove_file(folder.join(RECORD)).map_err(io)?;
        std::fs::remove_dir(&folder).map_err(io)?;
    }
    for folder in ["volumes/kubernetes.io~csi", "volumes", ""] {
        let _ = std::fs::remove_dir(drivers.root().join("pods").join(uid).join(folder));
    }
    Ok(())
}
