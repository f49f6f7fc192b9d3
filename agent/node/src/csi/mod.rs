//! The plugin manager: registers the CSI and DRA drivers whose sockets appear in the plugin
//! registry, and maintains the CSINode.
//!
//! A replaced driver reuses its socket's name, so sockets are also identified by their timestamp.

mod driver;
pub(crate) mod record;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{anyhow, bail};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kijabi_client::errors::is_reason;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;
use kube::api::{Api, ObjectMeta, Patch, PatchParams, PostParams};
use parking_lot::{Mutex, RwLock};
use serde_json::json;

pub(crate) use self::driver::Driver;
use self::wire::{Nothing, RegistrationStatus};
use crate::limits::CSI_DRIVERS_MAX;
use crate::plugins::{PluginInfo, call};

/// How often the registry is scanned.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// The delay before a failed registration is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";

/// The drivers of a node. Clones share them.
#[derive(Clone)]
pub(crate) struct Drivers {
    root: PathBuf,
    node: Arc<str>,
    /// DRA drivers, which use the same plugin registry.
    pub(crate) dra: Arc<crate::plugins::dra::Plugins>,
    known: Arc<RwLock<BTreeMap<String, Arc<Driver>>>>,
    locks: Arc<Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>>,
    /// Unset if the agent runs without an API server.
    pub(crate) client: Arc<OnceLock<kube::Client>>,
    /// The Node's `status.volumesInUse`; `None` until a write has succeeded, and after one has failed.
    in_use: Arc<tokio::sync::Mutex<Option<BTreeSet<String>>>>,
}

/// A socket's timestamp, in seconds and nanoseconds.
type SocketTime = (i64, i64);

/// A socket in the registry.
struct Plugin {
    made: SocketTime,
    /// The driver behind it, once it is registered.
    driver: Option<String>,
    retry_at: Instant,
}

impl Drivers {
    /// `root` is the kubelet's `--root-dir`.
    pub(crate) fn new(root: PathBuf, node: &str) -> Self {
        Self {
            root,
            node: node.into(),
            dra: Arc::default(),
            known: Arc::default(),
            locks: Arc::default(),
            client: Arc::default(),
            in_use: Arc::default(),
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    pub(crate) fn get(&self, name: &str) -> anyhow::Result<Arc<Driver>> {
        let found = self.known.read().get(name).cloned();
        found.ok_or_else(|| {
            anyhow!("driver name {name} not found in the list of registered CSI drivers")
        })
    }

    /// Serializes the operations on a volume. Otherwise one pod could unstage it just after another
    /// found it staged.
    pub(crate) async fn operation_lock(&self, volume: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let operation_lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, it| Arc::strong_count(it) > 1);
            locks.entry(volume.to_owned()).or_default().clone()
        };
        operation_lock.lock_owned().await
    }

    /// Brings the Node's `status.volumesInUse` in line with the records on disk. The attach/detach
    /// controller leaves those volumes attached. A failed write is retried in the background.
    pub(crate) async fn report_in_use(&self) -> anyhow::Result<()> {
        let Some(client) = self.client.get() else { return Ok(()) };
        let mut reported = self.in_use.lock().await;
        let before = reported.take();
        let names: BTreeSet<String> = record::all(&self.root)?
            .iter()
            .filter(|it| it.attached_to.as_deref() == Some(self.node()))
            .map(|it| format!("kubernetes.io/csi/{}^{}", it.driver_name, it.volume_handle))
            .collect();
        if before.as_ref() != Some(&names) {
            let patch = Patch::Merge(json!({"status": {"volumesInUse": names}}));
            let nodes: Api<Node> = Api::all(client.clone());
            let written = nodes.patch_status(&self.node, &PatchParams::default(), &patch).await;
            written.map_err(|error| anyhow!("cannot report the volumes in use: {error}"))?;
        }
        *reported = Some(names);
        Ok(())
    }

    /// Registers drivers as they come and go, until `shutdown`.
    /// The CSINode is kept if there is a client.
    pub(crate) async fn run(self, shutdown: Shutdown) {
        for folder in ["plugins", "plugins_registry", "pods"] {
            if let Err(error) = std::fs::create_dir_all(self.root.join(folder)) {
                tracing::warn!(%error, folder, "cannot create a plugin directory; CSI drivers are disabled");
                return;
            }
        }
        let mut plugins = BTreeMap::new();
        let mut is_published = false;
        let work = async {
            loop {
                is_published &= !self.scan(&mut plugins).await;
                if let Some(client) = self.client.get().filter(|_| !is_published) {
                    match self.update_csi_node(client).await {
                        Ok(()) => is_published = true,
                        Err(error) => tracing::debug!(%error, "the CSINode is not up to date"),
                    }
                }
                if let Some(client) = self.client.get() {
                    self.dra.wipe_slices(client, &self.node).await;
                }
                let is_stale = self.in_use.lock().await.is_none();
                if is_stale && let Err(error) = self.report_in_use().await {
                    tracing::debug!(
                        error = error.to_string(),
                        "the node's status is not up to date"
                    );
                }
                tokio::time::sleep(POLL_PERIOD).await;
            }
        };
        tokio::select! {
            () = shutdown.wait() => {}
            () = work => {}
        }
    }

    /// Handles new and removed sockets. Returns whether the set of drivers changed.
    async fn scan(&self, plugins: &mut BTreeMap<PathBuf, Plugin>) -> bool {
        let sockets = sockets(&self.root.join("plugins_registry"));
        let is_gone = |path: &PathBuf, plugin: &Plugin| sockets.get(path) != Some(&plugin.made);
        let gone: Vec<_> = plugins
            .iter()
            .filter(|(path, one)| is_gone(path, one))
            .map(|(it, _)| it.clone())
            .collect();
        let mut is_changed = false;
        for path in gone {
            let driver = plugins.remove(&path).and_then(|plugin| plugin.driver);
            if !self.dra.unregister(&path)
                && let Some(name) = driver
                // In a rolling update its successor may have registered by another socket.
                && !plugins.values().any(|other| other.driver.as_ref() == Some(&name))
            {
                tracing::info!(driver = name, "CSI driver deregistered");
                is_changed |= self.known.write().remove(&name).is_some();
            }
        }
        for (path, made) in sockets {
            let now = clock::now();
            let is_due =
                plugins.get(&path).is_none_or(|one| one.driver.is_none() && one.retry_at <= now);
            if !is_due || plugins.len() >= CSI_DRIVERS_MAX {
                continue;
            }
            let driver = match self.register(&path).await {
                Ok(driver) => driver,
                Err(error) => {
                    tracing::warn!(socket = %path.display(), error = error.to_string(), "plugin registration failed");
                    None
                }
            };
            is_changed |= driver.is_some();
            plugins.insert(path, Plugin { made, driver, retry_at: now + RETRY_DELAY });
        }
        is_changed
    }

    /// Registers what is behind a socket, if it is a CSI or DRA driver.
    async fn register(&self, socket: &Path) -> anyhow::Result<Option<String>> {
        let info: PluginInfo =
            call(socket, "/pluginregistration.Registration/GetInfo", Nothing {}).await?;
        let outcome = match info.kind.as_str() {
            "CSIPlugin" => self.connect(socket, &info).await,
            "DRAPlugin" => self.dra.register(socket, &info),
            _ => return Ok(None),
        };
        let status = RegistrationStatus {
            plugin_registered: outcome.is_ok(),
            error: outcome.as_ref().err().map(ToString::to_string).unwrap_or_default(),
        };
        let path = "/pluginregistration.Registration/NotifyRegistrationStatus";
        call::<_, Nothing>(socket, path, status).await?;
        outcome.map(|()| Some(info.name))
    }

    async fn connect(&self, socket: &Path, info: &PluginInfo) -> anyhow::Result<()> {
        if !info
            .supported_versions
            .iter()
            .any(|version| version.trim_start_matches('v').starts_with("1."))
        {
            let versions = info.supported_versions.join(", ");
            bail!("the versions {versions} of CSI are not supported by this node");
        }
        let endpoint = if info.endpoint.is_empty() {
            socket.to_owned()
        } else {
            PathBuf::from(&info.endpoint)
        };
        let driver = Driver::connect(info.name.clone(), endpoint).await?;
        tracing::info!(driver = info.name, node = driver.node_id, "a CSI driver has registered");
        self.known.write().insert(info.name.clone(), Arc::new(driver));
        Ok(())
    }

    /// Updates the CSINode, and the Node's driver IDs and topology.
    async fn update_csi_node(&self, client: &kube::Client) -> kube::Result<()> {
        let known: Vec<_> = self.known.read().values().cloned().collect();
        let nodes: Api<Node> = Api::all(client.clone());
        let ids: BTreeMap<_, _> = known.iter().map(|one| (&one.name, &one.node_id)).collect();
        let labels: BTreeMap<_, _> = known.iter().flat_map(|one| one.topology.clone()).collect();
        let note = if ids.is_empty() { json!(null) } else { json!(json!(ids).to_string()) };
        let patch =
            json!({"metadata": {"labels": labels, "annotations": {NODE_ID_ANNOTATION: note}}});
        let node = nodes.patch(&self.node, &PatchParams::default(), &Patch::Merge(patch)).await?;
        let spec = CSINodeSpec { drivers: known.iter().map(|one| csi_node_driver(one)).collect() };
        let all: Api<CSINode> = Api::all(client.clone());
        match all.get_opt(&self.node).await? {
            Some(there) if there.spec == spec => Ok(()),
            Some(mut there) => {
                // Entries are immutable, so one that differs is removed first.
                let count = there.spec.drivers.len();
                there.spec.drivers.retain(|entry| spec.drivers.contains(entry));
                if there.spec.drivers.len() < count {
                    there = all.replace(&self.node, &PostParams::default(), &there).await?;
                }
                let changed = CSINode { spec, ..there };
                all.replace(&self.node, &PostParams::default(), &changed).await.map(drop)
            }
            None => {
                let metadata = ObjectMeta {
                    name: Some(self.node.to_string()),
                    // Garbage-collected with its Node.
                    owner_references: Some(vec![OwnerReference {
                        api_version: "v1".to_owned(),
                        kind: "Node".to_owned(),
                        name: self.node.to_string(),
                        uid: node.metadata.uid.unwrap_or_default(),
                        ..OwnerReference::default()
                    }]),
                    ..ObjectMeta::default()
                };
                let made = CSINode { status: None, metadata, spec };
                match all.create(&PostParams::default(), &made).await {
                    Err(error) if is_reason(&error, "AlreadyExists") => Ok(()),
                    outcome => outcome.map(drop),
                }
            }
        }
    }
}

fn csi_node_driver(driver: &Driver) -> CSINodeDriver {
    let count = i32::try_from(driver.volumes_max).ok().filter(|count| *count > 0);
    let keys: Vec<_> = driver.topology.keys().cloned().collect();
    CSINodeDriver {
        name: driver.name.clone(),
        node_id: driver.node_id.clone(),
        allocatable: count.map(|count| VolumeNodeResources { count: Some(count) }),
        topology_keys: Some(keys).filter(|keys| !keys.is_empty()),
    }
}

/// The sockets in a directory, with their timestamps.
fn sockets(folder: &Path) -> BTreeMap<PathBuf, SocketTime> {
    use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let socket = |entry: std::fs::DirEntry| {
        let about = entry.metadata().ok().filter(|about| about.file_type().is_socket())?;
        Some((entry.path(), (about.mtime(), about.mtime_nsec())))
    };
    entries.filter_map(socket).collect()
}
