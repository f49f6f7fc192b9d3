//! Device plugins (KEP-3573): their registration and the devices they advertise.
// Differs from Kubernetes: devices are assigned when a container is created, so a pod whose devices
// are missing waits instead of failing admission. There is no topology manager, and the
// pod-resources API reports neither NUMA nodes nor resource claims.

mod allocate;
mod grpc;
mod lister;
pub(crate) mod pods_api;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic_prost::ProstCodec;

pub(crate) use self::lister::Lister;
use crate::limits::{DEVICE_CALL_MAX, DEVICE_PLUGINS_MAX};
use crate::proto::device_plugin::{DeviceList, Options, RegisterRequest};

/// How long the devices of a plugin that is gone count as capacity (the kubelet's).
const ABSENCE_MAX: Duration = Duration::from_secs(300);
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The extended resources that device plugins provide on this node.
#[derive(Default)]
pub(crate) struct Devices {
    resources: Mutex<BTreeMap<String, Resource>>,
    /// Lists the resource names, so that after a restart no pod starts without its devices.
    names_file: PathBuf,
    allocating: tokio::sync::Mutex<()>,
}

#[derive(Clone, Default)]
struct Resource {
    /// The plugin's socket.
    endpoint: PathBuf,
    /// Whether each device is healthy, by id.
    health: BTreeMap<String, bool>,
    /// Stops the task that watches the plugin.
    watching: Shutdown,
    /// What the plugin last said that it implements.
    options: Option<Options>,
}

impl Devices {
    /// The resources known from earlier runs, each without devices until its plugin registers.
    pub(crate) fn load(names_file: PathBuf) -> Self {
        let names = std::fs::read_to_string(&names_file).unwrap_or_default();
        let resources = names.lines().map(|name| (name.to_owned(), Resource::default())).collect();
        Self { resources: Mutex::new(resources), names_file, ..Self::default() }
    }

    /// Each resource's name, number of devices and number of healthy devices.
    pub(crate) fn counts(&self) -> Vec<(String, usize, usize)> {
        let healthy = |it: &Resource| it.health.values().filter(|healthy| **healthy).count();
        self.resources
            .lock()
            .iter()
            .map(|(name, it)| (name.clone(), it.health.len(), healthy(it)))
            .collect()
    }
}

/// Where plugins register.
pub(crate) struct Registry {
    pub(crate) devices: Arc<Devices>,
    /// Holds the agent's socket and those of the plugins.
    pub(crate) directory: PathBuf,
    /// Notified when the number of devices changes.
    pub(crate) changed: Arc<Notify>,
}

/// Accepts registrations until dropped; the tasks it starts end with `shutdown`.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: Shutdown) {
    keep_listening("device plugins", || listen(&registry, &shutdown)).await;
}

async fn keep_listening<F: Future<Output = io::Result<()>>>(what: &str, listen: impl Fn() -> F) {
    let mut is_reported = false;
    loop {
        if let Err(error) = listen().await
            && !std::mem::replace(&mut is_reported, true)
        {
            tracing::info!(%error, "the socket for {what} is not served yet");
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Listens at a socket in a directory, unless another process does.
async fn bind(directory: &Path, name: &str) -> io::Result<UnixListener> {
    let path = directory.join(name);
    if UnixStream::connect(&path).await.is_ok() {
        return Err(io::Error::other(format!("another process listens on {}", path.display())));
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
    // Plugins register again when they see that their socket is gone.
    for entry in std::fs::read_dir(directory)?.flatten() {
        if entry.file_type()?.is_socket() {
            std::fs::remove_file(entry.path())?;
        }
    }
    UnixListener::bind(&path)
}

async fn listen(registry: &Arc<Registry>, shutdown: &Shutdown) -> io::Result<()> {
    let listener = bind(&registry.directory, "kubelet.sock").await?;
    let (registry, stop) = (registry.clone(), shutdown.clone());
    // `Register` is the only method.
    let methods: grpc::Methods = Arc::new(move |_, request| {
        let request = RegisterRequest::decode(request).map_err(malformed)?;
        register(&registry, request, &stop)
            .map(|()| grpc::one(Vec::new()))
            .map_err(tonic::Status::unknown)
    });
    loop {
        let serving = grpc::serve(listener.accept().await?.0, methods.clone());
        tasks::spawn_isolated("device-registration", shutdown.clone(), async move {
            let _ = tokio::time::timeout(DEVICE_CALL_MAX, serving).await;
        });
    }
}

fn malformed(error: prost::DecodeError) -> tonic::Status {
    tonic::Status::invalid_argument(error.to_string())
}

fn register(
    registry: &Arc<Registry>,
    request: RegisterRequest,
    shutdown: &Shutdown,
) -> Result<(), &'static str> {
    let name = request.resource_name;
    if request.version != "v1beta1" {
        return Err("the requested API version is not supported; the supported version is v1beta1");
    }
    let is_part = |part: &str| {
        !part.is_empty() && part.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
    };
    let is_qualified =
        name.split_once('/').is_some_and(|(domain, rest)| is_part(domain) && is_part(rest));
    if !is_qualified || name.contains("kubernetes.io/") {
        return Err("the ResourceName is invalid");
    }
    if request.endpoint.contains('/') {
        return Err("the endpoint must be the name of a socket in the device plugin directory");
    }
    let mut resources = registry.devices.resources.lock();
    if resources.len() >= DEVICE_PLUGINS_MAX && !resources.contains_key(&name) {
        return Err("too many device plugins");
    }
    let resource = resources.entry(name.clone()).or_default();
    std::mem::replace(&mut resource.watching, shutdown.child()).trigger();
    resource.options = None;
    resource.endpoint = registry.directory.join(request.endpoint);
    tracing::info!(resource = name, "a device plugin registered");
    let watching = watch(registry.clone(), name, resource.endpoint.clone());
    tasks::spawn_until("device-plugin", resource.watching.clone(), watching);
    let names: Vec<&str> = resources.keys().map(String::as_str).collect();
    kijabi_files::replace(&registry.devices.names_file, names.join("\n").as_bytes(), 0o644)
        .map_err(|_| "cannot record the resource")
}

/// Follows a plugin's device list. Its devices are unhealthy while it cannot be reached.
async fn watch(registry: Arc<Registry>, name: String, endpoint: PathBuf) {
    let mut seen = clock::now();
    loop {
        let mut has_answered = false;
        let ended = list_and_watch(&registry, &name, &endpoint, &mut has_answered).await;
        if has_answered {
            seen = clock::now();
        } else if seen.elapsed() > ABSENCE_MAX {
            update(&registry, &name, BTreeMap::clear);
        }
        tracing::debug!(resource = name, ?ended, "a device plugin disconnected");
        update(&registry, &name, |health| health.values_mut().for_each(|it| *it = false));
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

async fn list_and_watch(
    registry: &Registry,
    name: &str,
    endpoint: &Path,
    has_answered: &mut bool,
) -> Result<(), tonic::Status> {
    let path = PathAndQuery::from_static("/v1beta1.DevicePlugin/ListAndWatch");
    let codec = ProstCodec::<(), DeviceList>::default();
    let mut client = connect(endpoint).await?;
    let mut lists =
        client.server_streaming(tonic::Request::new(()), path, codec).await?.into_inner();
    while let Some(list) = lists.message().await? {
        *has_answered = true;
        let listed = list.devices.into_iter().map(|it| (it.id, it.health == "Healthy"));
        update(registry, name, |health| *health = listed.collect());
    }
    Ok(())
}

fn update(registry: &Registry, name: &str, change: impl FnOnce(&mut BTreeMap<String, bool>)) {
    let before = registry.devices.counts();
    change(&mut registry.devices.resources.lock().entry(name.to_owned()).or_default().health);
    if registry.devices.counts() != before {
        registry.changed.notify_one();
    }
}

async fn connect(endpoint: &Path) -> Result<Grpc<Channel>, tonic::Status> {
    let socket = endpoint.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    let mut client =
        Grpc::new(Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector));
    client.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    Ok(client)
}
