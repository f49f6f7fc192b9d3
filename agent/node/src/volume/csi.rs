//! CSI volumes: staged for the node, published for each pod, and released in reverse order.

// Differs from Kubernetes: there are no SELinux mount options.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolumeSpec, Pod, SecretReference,
};
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use serde_json::json;

use super::ownership;
use super::usage::{Amount, Space, WAIT_MAX};
use crate::api::ObjectSource;
use crate::csi::record::{self, Record};
use crate::csi::wire::{
    AccessMode, CapacityRange, ExpandVolume, MountVolume, Nothing, PublishVolume, Stage,
    StatsRequest, UNIT_BYTES, UNIT_INODES, Undo, VolumeCapability,
};
use crate::csi::{Driver, Drivers};
use crate::digest::hex_sha256;
use crate::limits::ATTACH_MAX;

/// The poll interval for a VolumeAttachment.
const POLL_PERIOD: Duration = Duration::from_millis(500);
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// A volume that is published for a pod.
#[derive(Clone)]
pub(super) struct Published {
    pub(super) wanted: VolumeSpec,
    pub(super) record: Record,
    about: CSIDriverSpec,
    capability: VolumeCapability,
    publish_context: HashMap<String, String>,
}

/// A volume as a pod needs it.
#[derive(Clone)]
pub(super) struct VolumeSpec {
    /// The name of its directory among the pod's.
    pub(super) name: String,
    pub(super) source: CSIPersistentVolumeSource,
    access_modes: Vec<String>,
    mount_options: Vec<String>,
    is_ephemeral: bool,
    pub(super) is_block: bool,
}

impl VolumeSpec {
    /// For a PersistentVolume.
    pub(super) fn persistent(
        name: String,
        source: CSIPersistentVolumeSource,
        spec: PersistentVolumeSpec,
    ) -> Self {
        Self {
            name,
            source,
            access_modes: spec.access_modes.unwrap_or_default(),
            mount_options: spec.mount_options.unwrap_or_default(),
            is_ephemeral: false,
            is_block: spec.volume_mode.as_deref() == Some("Block"),
        }
    }

    /// For an inline ephemeral volume.
    pub(super) fn inline(pod: &Pod, name: &str, inline: &CSIVolumeSource) -> Self {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let place = pod.metadata.namespace.clone();
        let secret = inline.node_publish_secret_ref.as_ref();
        // Stable across retries, and unique per pod.
        let id = hex(&[uid, name]);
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
        Self {
            name,
            source,
            access_modes,
            mount_options: Vec::new(),
            is_ephemeral: true,
            is_block: false,
        }
    }

    fn capability(&self, driver: &Driver, group: Option<u32>) -> VolumeCapability {
        // The values of `VolumeCapability.AccessMode.Mode`. As with the kubelet, the first mode counts.
        let mode = match self.access_modes.first().map(String::as_str) {
            Some("ReadWriteMany") => 5,
            Some("ReadOnlyMany") => 3,
            _ if !driver.has_single_node_modes() => 1,
            Some("ReadWriteOncePod") => 6,
            _ => 7,
        };
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone().unwrap_or_default(),
            mount_flags: self.mount_options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        VolumeCapability {
            block: self.is_block.then_some(Nothing {}),
            mount: (!self.is_block).then_some(mount),
            access_mode: Some(AccessMode { mode }),
        }
    }

    /// The paths are the kubelet's, since drivers' manifests mount them.
    fn record(
        &self,
        drivers: &Drivers,
        driver: &Driver,
        about: &CSIDriverSpec,
        uid: &str,
    ) -> Record {
        let csi = &self.source;
        let plugin = drivers.root().join("plugins/kubernetes.io/csi");
        let staging = if self.is_block {
            plugin.join("volumeDevices/staging").join(&self.name)
        } else {
            plugin.join(&csi.driver).join(hex(&[&csi.volume_handle])).join("globalmount")
        };
        let device = plugin.join("volumeDevices/publish").join(&self.name).join(uid);
        let is_attached = !self.is_ephemeral && about.attach_required != Some(false);
        Record {
            driver_name: csi.driver.clone(),
            volume_handle: csi.volume_handle.clone(),
            attached_to: is_attached.then(|| drivers.node().to_owned()),
            staging_path: (driver.stages() && !self.is_ephemeral).then_some(staging),
            device_path: self.is_block.then_some(device),
            directory: record::pod_directory(drivers.root(), uid).join(&self.name),
        }
    }
}

impl Published {
    fn staging_path(&self) -> String {
        self.record.staging_path.as_ref().map(|it| it.display().to_string()).unwrap_or_default()
    }

    fn attributes(&self) -> HashMap<String, String> {
        self.wanted.source.volume_attributes.clone().unwrap_or_default().into_iter().collect()
    }

    async fn stage(&self, driver: &Driver, source: &dyn ObjectSource) -> anyhow::Result<()> {
        let request = Stage {
            volume_id: self.record.volume_handle.clone(),
            publish_context: self.publish_context.clone(),
            staging_target_path: self.staging_path(),
            volume_capability: Some(self.capability.clone()),
            secrets: secrets(self.wanted.source.node_stage_secret_ref.as_ref(), source).await?,
            volume_context: self.attributes(),
        };
        Ok(driver.stage(request).await?)
    }

    async fn publish(
        &self,
        driver: &Driver,
        pod: &Pod,
        source: &dyn ObjectSource,
    ) -> anyhow::Result<()> {
        let csi = &self.wanted.source;
        let mut request = PublishVolume {
            volume_id: csi.volume_handle.clone(),
            publish_context: self.publish_context.clone(),
            staging_target_path: self.staging_path(),
            target_path: self.record.target().display().to_string(),
            volume_capability: Some(self.capability.clone()),
            readonly: csi.read_only.unwrap_or_default(),
            secrets: secrets(csi.node_publish_secret_ref.as_ref(), source).await?,
            volume_context: self.attributes(),
        };
        let mut pod_info = pod_context(pod, &self.about, self.wanted.is_ephemeral, source).await?;
        if self.about.service_account_token_in_secrets == Some(true) {
            request.secrets.extend(pod_info.remove_entry(TOKENS_KEY));
        }
        request.volume_context.extend(pod_info);
        Ok(driver.publish(request).await?)
    }

    /// Publishes the volume again, with fresh tokens, if its driver has `requiresRepublish`.
    pub(super) async fn republish(
        &self,
        drivers: &Drivers,
        pod: &Pod,
        source: &dyn ObjectSource,
    ) -> anyhow::Result<()> {
        if self.about.requires_republish != Some(true) {
            return Ok(());
        }
        let driver = drivers.get(&self.record.driver_name)?;
        let _guard = drivers.operation_lock(&self.record.volume_handle).await;
        self.publish(&driver, pod, source).await
    }

    /// Calls `NodeGetVolumeStats`.
    pub(super) async fn space(&self, driver: &Driver) -> anyhow::Result<Space> {
        let request = StatsRequest {
            volume_id: self.record.volume_handle.clone(),
            volume_path: self.record.target().display().to_string(),
        };
        let stats = tokio::time::timeout(WAIT_MAX, driver.stats(request)).await??;
        let amount = |unit| {
            let it = stats.usage.iter().find(|it| it.unit == unit).copied().unwrap_or_default();
            let [total, available, used] =
                [it.total, it.available, it.used].map(|it| it.max(0) as u64);
            Amount { total, available, used }
        };
        Ok(Space { bytes: amount(UNIT_BYTES), inodes: amount(UNIT_INODES) })
    }

    /// Calls `NodeExpandVolume`.
    pub(super) async fn expand(
        &self,
        driver: &Driver,
        bytes: i64,
        source: &dyn ObjectSource,
    ) -> anyhow::Result<()> {
        let request = ExpandVolume {
            volume_id: self.record.volume_handle.clone(),
            volume_path: self.record.target().display().to_string(),
            capacity_range: Some(CapacityRange { required_bytes: bytes }),
            staging_target_path: self.staging_path(),
            volume_capability: Some(self.capability.clone()),
            secrets: secrets(self.wanted.source.node_expand_secret_ref.as_ref(), source).await?,
        };
        Ok(driver.expand(request).await?)
    }
}

/// The SHA-256 of the concatenated texts, in hex.
fn hex(texts: &[&str]) -> String {
    hex_sha256(texts.concat().as_bytes())
}

/// Waits for a volume to be attached, then stages and publishes it.
pub(super) async fn mount(
    drivers: &Drivers,
    pod: &Pod,
    wanted: &VolumeSpec,
    group: Option<u32>,
    source: &dyn ObjectSource,
) -> anyhow::Result<Published> {
    let csi = &wanted.source;
    let driver = drivers.get(&csi.driver)?;
    let about = source.csi_driver(&csi.driver).await?;
    let about = about.map(|driver| driver.spec).unwrap_or_default();
    let modes = about.volume_lifecycle_modes.as_deref().unwrap_or_default();
    if wanted.is_ephemeral && !modes.iter().any(|mode| mode == "Ephemeral") {
        let name = &csi.driver;
        bail!("volume mode \"Ephemeral\" not supported by driver {name}");
    }
    let record =
        wanted.record(drivers, &driver, &about, pod.metadata.uid.as_deref().unwrap_or_default());
    let _guard = drivers.operation_lock(&csi.volume_handle).await;
    let copy = record.clone();
    super::blocking(move || {
        copy.write().map_err(|it| anyhow!("{}: {it}", copy.directory.display()))
    })
    .await?;
    let mut publish_context = HashMap::new();
    if record.attached_to.is_some() {
        // First, so that an attachment that is seen afterwards stays.
        drivers.report_in_use().await?;
        publish_context = attached(drivers, csi, source).await?;
    }
    let mounts_group = group.filter(|_| driver.applies_fs_group());
    let group = group.filter(|_| {
        mounts_group.is_none() && !wanted.is_block && supports_fs_group(&about, wanted)
    });
    // After a restart of the agent, the modes that the containers have set since must stay.
    let is_in_use = group.is_some() && has_run(pod) && super::is_mounted(&record.target())?;
    let capability = wanted.capability(&driver, mounts_group);
    let volume = Published { wanted: wanted.clone(), record, about, capability, publish_context };
    if volume.record.staging_path.is_some() {
        volume.stage(&driver, source).await?;
    }
    volume.publish(&driver, pod, source).await?;
    if let Some(group) = group.filter(|_| !is_in_use) {
        let place = volume.record.target();
        let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
        let policy = context.and_then(|it| it.fs_group_change_policy.as_deref());
        let checks_root_only = policy == Some("OnRootMismatch");
        super::blocking(move || {
            if checks_root_only && ownership::root_matches(&place, group) {
                return Ok(());
            }
            ownership::set_group(&place, group)
        })
        .await?;
    }
    Ok(volume)
}

/// Whether a container of the pod was started, for which all its volumes had to be ready.
fn has_run(pod: &Pod) -> bool {
    let lists =
        pod.status.iter().flat_map(|it| [&it.container_statuses, &it.init_container_statuses]);
    lists.flatten().flatten().any(|it| it.container_id.is_some())
}

/// Whether the driver's `fsGroupPolicy` has the agent apply `fsGroup`.
fn supports_fs_group(about: &CSIDriverSpec, wanted: &VolumeSpec) -> bool {
    let is_for_one = wanted.access_modes.iter().all(|mode| mode.starts_with("ReadWriteOnce"));
    let has_type = wanted.source.fs_type.as_ref().is_some_and(|it| !it.is_empty());
    let is_writable = !wanted.source.read_only.unwrap_or_default();
    match about.fs_group_policy.as_deref() {
        Some("File") => is_writable,
        Some("None") => false,
        _ => is_writable && is_for_one && has_type,
    }
}

/// Waits until a volume is attached to this node, and returns the publish context.
async fn attached(
    drivers: &Drivers,
    csi: &CSIPersistentVolumeSource,
    source: &dyn ObjectSource,
) -> anyhow::Result<HashMap<String, String>> {
    let name = format!("csi-{}", hex(&[&csi.volume_handle, &csi.driver, drivers.node()]));
    let start = kijabi_common::clock::now();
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
            bail!("volume {} is not attached: {why}", csi.volume_handle);
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

async fn secrets(
    reference: Option<&SecretReference>,
    source: &dyn ObjectSource,
) -> anyhow::Result<HashMap<String, String>> {
    let Some(reference) = reference else { return Ok(HashMap::new()) };
    let part = |part: &Option<String>| part.clone().unwrap_or_default();
    let (namespace, name) = (part(&reference.namespace), part(&reference.name));
    let secret = source.secret(&namespace, &name).await?;
    let secret = secret.ok_or_else(|| anyhow!("secret {namespace}/{name} not found"))?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(secret.data.unwrap_or_default().into_iter().map(|(key, it)| (key, text(it.0))).collect())
}

/// The volume context for `podInfoOnMount` and `tokenRequests`.
async fn pod_context(
    pod: &Pod,
    driver: &CSIDriverSpec,
    is_ephemeral: bool,
    source: &dyn ObjectSource,
) -> anyhow::Result<HashMap<String, String>> {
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
            attestations: None,
            audiences: (!wanted.audience.is_empty()).then(|| vec![wanted.audience.clone()]),
            expiration_seconds: wanted.expiration_seconds,
            bound_object_ref: serde_json::from_value(bound).ok(),
        };
        let request = TokenRequest { spec: Some(spec), ..TokenRequest::default() };
        let token = source.token(&namespace, &account, &request).await;
        let token = token?;
        tokens.insert(wanted.audience.clone(), json!(token));
    }
    if !tokens.is_empty() {
        about.insert(TOKENS_KEY.to_owned(), serde_json::Value::from(tokens).to_string());
    }
    Ok(about)
}

/// Unpublishes a pod's volumes, and unstages those that no other pod uses.
pub(super) async fn unmount(drivers: &Drivers, uid: &str) -> anyhow::Result<()> {
    for record in record::of_pod(drivers.root(), uid)? {
        let driver = drivers.get(&record.driver_name)?;
        let _guard = drivers.operation_lock(&record.volume_handle).await;
        let undo = |path: &Path| Undo {
            volume_id: record.volume_handle.clone(),
            path: path.display().to_string(),
        };
        let io = |error: std::io::Error| anyhow!("{}: {error}", record.directory.display());
        driver.unpublish(undo(&record.target())).await?;
        record.remove_target().map_err(io)?;
        let shares_staging = |it: &Record| {
            it.directory != record.directory && it.staging_path == record.staging_path
        };
        if let Some(staging) = &record.staging_path
            && !record::all(drivers.root())?.iter().any(shares_staging)
        {
            driver.unstage(undo(staging)).await?;
            let _ = std::fs::remove_dir(staging);
            let _ = staging.parent().map(std::fs::remove_dir);
        }
        // Last, so that whatever fails is done again.
        let removed = record.remove().map_err(io);
        drivers.report_in_use().await.and(removed)?;
    }
    for folder in ["volumes/kubernetes.io~csi", "volumes", ""] {
        let _ = std::fs::remove_dir(drivers.root().join("pods").join(uid).join(folder));
    }
    Ok(())
}
