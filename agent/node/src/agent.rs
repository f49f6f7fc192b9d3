//! Starts the parts of a node: runtime, Node object, pod workers, network and server. Order matters
//! only at startup; afterwards each part runs independently until shutdown.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks::{self, Shutdown};
use kijabi_network::policies::Isolation;
use kijabi_network::services::Directory;
use tokio::sync::{Semaphore, oneshot};

use crate::api::Kube;
use crate::cgroups::Cgroups;
use crate::components::AGENT_LABEL;
use crate::containerd::{self, Paths};
use crate::devices::{self, Devices};
use crate::events::Recorder;
use crate::eviction::{self, Orders, Watched};
use crate::image::{access, pause, preload};
use crate::limits::{PODS_MAX, PULLS_MAX};
use crate::network::{Network, dns_service};
use crate::node::Heartbeat;
use crate::node::disks::Disks;
use crate::node::host::Host;
use crate::node::machine::{self, Machine};
use crate::node::settings::Settings;
use crate::node::status::{self, Facts};
use crate::pod::{Known, NodeContext, Shared};
use crate::runtime::cri::{Cri, socket_path};
use crate::runtime::sandbox_health::SandboxHealth;
use crate::runtime::{Runtime, Version};
use crate::server::{Bound, rotate_logs};
use crate::static_pods::{Mirrored, publish};
use crate::stats::Stats;
use crate::volume::Volumes;
use crate::volume::image::Mounter;
use crate::volume::local_path::LocalPath;
use crate::{Config, Error};

/// How long pods wait for the proxy's first sync.
const SERVICES_WAIT_MAX: Duration = Duration::from_secs(5);

/// Runs the agent of one node until `shutdown`. Containers keep running afterwards.
pub async fn run(config: Config, shutdown: Shutdown) -> Result<(), Error> {
    let paths = prepare_directories(&config)?;
    let server = bind_server(&config).await?;
    let sandboxes = SandboxHealth::default();
    let cri = tokio::select! {
        () = shutdown.wait() => return Ok(()),
        cri = Box::pin(runtime(&config, &paths, &sandboxes, &shutdown)) => cri?,
    };
    let host = Arc::new(Host { sandboxes, ..host(&config, &paths, &cri).await? });
    if host.has_slices {
        crate::systemd::set_sysctls();
    }
    let runtime: Arc<dyn Runtime> = Arc::new(cri.clone());
    let facts = facts(&config, &host, runtime.version().await?, server.as_ref());
    let directory = Directory::new();
    let source = Arc::new(Kube::new(config.client.clone(), directory.services.clone()));
    let shared = shared(&config, &paths, &facts, source, runtime.clone(), &host, &shutdown);
    // Static pods start at once: the API server may depend on them.
    let (node_ready, gate) = oneshot::channel();
    let pods = tasks::spawn("pods", crate::pod::run(shared.clone(), gate, shutdown.clone()));
    let heartbeat = Heartbeat {
        client: config.client.clone(),
        facts,
        runtime,
        data: Some(paths.data.clone()),
        host,
    };
    let network = Network {
        config: &config,
        paths: &paths,
        shared: &shared,
        directory: &directory,
        shutdown: &shutdown,
    };
    let (node, dns) = tokio::select! {
        () = shutdown.wait() => return Ok(()),
        found = network.await_node(heartbeat.register()) => found,
    };
    if let Some(server) = server {
        let serving = server.serve(shared.clone(), shutdown.clone());
        tasks::spawn("node-server", serving);
    }
    start_eviction_and_rotation(&shared, &paths, &shutdown);
    manage_host(&config, &shared, &shutdown);
    start_volume_managers(&config, &shared, &paths, &shutdown);
    start_canary(&config, &shared, status::sandbox_failure(&node), &shutdown);
    // The heartbeat does not wait for the network, so that it can report what is missing.
    let (heart, beating) = (heartbeat, shutdown.clone());
    let heart = tasks::spawn("heartbeat", async move { heart.run(beating).await });
    let proxy = network.start(node, dns).await?;
    let (ready, services_synced) = oneshot::channel();
    let proxy = if config.disable_service_proxy {
        tasks::spawn("dns-proxy", proxy.run_for_dns(ready, shutdown.clone()))
    } else {
        tasks::spawn("service-proxy", proxy.run(ready, shutdown.clone()))
    };
    // Many programs call the API at startup, and exit if its Service does not work yet.
    let _ = tokio::time::timeout(SERVICES_WAIT_MAX, services_synced).await;
    let _ = node_ready.send(());
    // A node whose pod dispatcher has failed must not go on reporting itself as ready.
    pods.await.map_err(|error| Error::config(format!("the pod dispatcher failed: {error}")))?;
    let _ = tokio::join!(heart, proxy, cri.pause_starts());
    Ok(())
}

/// `failure` is what the Node last reported: a restart of the agent is no evidence that pods start again.
fn start_canary(config: &Config, shared: &Arc<Shared>, failure: Option<&str>, shutdown: &Shutdown) {
    let canary = crate::pod::canary::run(shared.clone(), config.owns_network());
    tasks::spawn_until("sandbox-canary", shutdown.clone(), canary);
    match failure {
        Some(why) => shared.host.sandboxes.restore(why),
        None => shared.host.sandboxes.suspect(),
    }
}

async fn bind_server(config: &Config) -> Result<Option<Bound>, Error> {
    let Some(server) = &config.server else { return Ok(None) };
    let has_ipv6 =
        config.node_ip.iter().chain(&config.second_node_ip).any(std::net::IpAddr::is_ipv6);
    let bind = kijabi_net::listen::widened(server.bind, has_ipv6);
    let server = crate::ServerConfig { bind, ..server.clone() };
    Ok(Some(Bound::bind(&server, config.client.clone(), config.admin.clone()).await?))
}

fn prepare_directories(config: &Config) -> Result<Paths, Error> {
    // With a hardened host's 077, pods that are not root could not use what the agent and containerd
    // create for them. Private files are given their modes explicitly.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let paths = Paths::new(&config.data_dir);
    crate::format::check(&paths.data)?;
    if let Err(error) = crate::mounts::make_shared(&config.kubelet_dir) {
        tracing::warn!(%error, "mounts below {} will not propagate", config.kubelet_dir.display());
    }
    Ok(paths)
}

async fn host(config: &Config, paths: &Paths, runtime: &Cri) -> Result<Host, Error> {
    let apparmor = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    let (socket, snapshotter) = match &config.runtime_endpoint {
        Some(socket) => (socket, "overlayfs"),
        None => (&paths.socket, containerd::config::snapshotter(&paths.data)),
    };
    // An agent in a container may not see the directories of another runtime.
    let images = runtime.image_directory().await?.map(PathBuf::from).filter(|it| it.exists());
    Ok(Host {
        disks: Disks {
            pods: paths.pods.clone(),
            images: images.unwrap_or_else(|| paths.data.clone()),
            logs: crate::pod_logs::VAR_LOG.directory(),
        },
        has_slices: runtime.has_systemd_cgroups().await?,
        settings: Settings::load(&config.settings, config.settings_file.as_deref(), &paths.data)?,
        cloud: config.cloud.clone(),
        second_node_ip: config.second_node_ip,
        machine: Machine::read(&paths.data),
        features: runtime.features().await?.into(),
        has_apparmor: apparmor.is_ok_and(|enabled| enabled.starts_with('Y')),
        has_selinux: config.runtime_endpoint.is_some()
            && std::path::Path::new("/sys/fs/selinux/enforce").exists(),
        own_containerd: config.runtime_endpoint.is_none().then(|| paths.socket.clone()),
        data_dir: paths.data.clone(),
        kubelet_dir: config.kubelet_dir.clone(),
        cgroups: Cgroups::discover("/sys/fs/cgroup".as_ref()),
        devices: Arc::new(Devices::load(paths.data.join("device-plugins"))),
        pulls: access::Pulls::open(paths.data.join(access::FILE), &runtime.images().await?),
        image_mounter: Mounter {
            socket: socket_path(socket).display().to_string(),
            snapshotter: snapshotter.to_owned(),
        },
        reserved_ports: config.reserved_ports(),
        ..Host::default()
    })
}

fn facts(config: &Config, host: &Host, runtime: Version, server: Option<&Bound>) -> Facts {
    let mut labels = config.labels.clone();
    labels.insert(AGENT_LABEL.to_owned(), "true".to_owned());
    Facts {
        name: config.node_name.clone(),
        address: config.node_ip.unwrap_or_else(machine::own_address),
        machine: host.machine.clone(),
        pods_max: host.settings.max_pods.unwrap_or(PODS_MAX),
        runtime,
        port: server.map(|it| it.address().port()),
        labels,
        taints: config.taints.clone(),
        pod_cidr: config.pod_cidr.clone(),
    }
}

/// Starts the tasks for mirror pods, device plugins and graceful node shutdown.
fn manage_host(config: &Config, shared: &Arc<Shared>, shutdown: &Shutdown) {
    if shared.host.settings.memory_qos != Default::default()
        && !shared.host.cgroups.has_memory_qos()
    {
        tracing::warn!(
            "memoryThrottlingFactor and memoryReservationPolicy have no effect without cgroup v2"
        );
    }
    let (node, client, components) =
        (shared.clone(), config.client.clone(), config.components.clone());
    tasks::spawn_until("mirror-pods", shutdown.clone(), async move {
        let (known, source) = (&node.known, node.source.as_ref());
        let mirrored = Mirrored { name: &node.node.name, ip: node.addresses(), known, source };
        publish(mirrored, client, components).await;
    });
    let registry = Arc::new(devices::Registry {
        devices: shared.host.devices.clone(),
        directory: config.kubelet_dir.join("device-plugins"),
        changed: shared.host.status_changed.clone(),
    });
    let plugins = devices::run(registry, shutdown.clone());
    tasks::spawn_until("device-plugins", shutdown.clone(), plugins);
    if let Some(volumes) = shared.volumes.clone() {
        let (node, devices) = (shared.clone(), shared.host.devices.clone());
        let lister =
            devices::Lister { devices, volumes, pods: Box::new(move || node.known.pods()) };
        let (directory, stop) = (config.kubelet_dir.join("pod-resources"), shutdown.clone());
        tasks::spawn_until("pod-resources", shutdown.clone(), async move {
            lister.run(&directory, stop).await;
        });
    }
    let (node, directory, stop) =
        (shared.clone(), config.kubelet_dir.join("pods-api"), shutdown.clone());
    tasks::spawn_until("pods-api", shutdown.clone(), async move {
        node.known.complete().await;
        devices::pods_api::run(node.known.subscribe(), directory, stop).await;
    });
    let node = shared.clone();
    tasks::spawn_until("node-shutdown", shutdown.clone(), async move {
        crate::node::shutdown::run(&node.host, &node.known, &node.orders).await;
    });
}

/// Starts the CSI plugin manager and the `local-path` volume manager.
fn start_volume_managers(
    config: &Config,
    shared: &Arc<Shared>,
    paths: &Paths,
    shutdown: &Shutdown,
) {
    if let Some(volumes) = &shared.volumes {
        let registry = volumes.follow_drivers(Some(config.client.clone()), shutdown.clone());
        tasks::spawn("csi-drivers", registry);
    }
    let local_path = LocalPath::new(paths.volumes.clone(), &config.node_name);
    tasks::spawn(
        "local-volumes",
        local_path.run(
            config.client.clone(),
            |path| crate::stats::disk::usage(path).bytes,
            shutdown.clone(),
        ),
    );
}

/// Starts log rotation and the eviction manager.
fn start_eviction_and_rotation(shared: &Arc<Shared>, paths: &Paths, shutdown: &Shutdown) {
    tasks::spawn("log-rotation", rotate_logs(shared.clone(), shutdown.clone()));
    let (node, data, shutdown) = (shared.clone(), paths.data.clone(), shutdown.clone());
    let trash = crate::volume::trash::Trash::of(&paths.volumes);
    tasks::spawn("eviction", async move {
        let Shared { host, stats, orders, events, .. } = &*node;
        let watched = Watched { host, pods: node.measured(), stats, orders, events };
        eviction::run(watched, data, trash, shutdown).await;
    });
}

/// What the pod workers of this node share.
fn shared(
    config: &Config,
    paths: &Paths,
    facts: &Facts,
    source: Arc<Kube>,
    runtime: Arc<dyn Runtime>,
    host: &Arc<Host>,
    shutdown: &Shutdown,
) -> Arc<Shared> {
    let events = Recorder::start(source.clone(), &facts.name, shutdown.clone());
    Arc::new(Shared {
        source,
        runtime,
        events,
        node: NodeContext {
            name: facts.name.clone(),
            ip: facts.address,
            runtime_name: facts.runtime.name.clone(),
            pods_max: facts.pods_max,
            allocatable: host.allocatable(),
            storage_bytes: host.allocatable_storage(),
            cluster_dns: config.cluster_dns.clone(),
            cluster_domain: config.cluster_domain.clone(),
            cgroup: if host.has_slices {
                crate::cgroup_names::as_slice(&paths.cgroup())
            } else {
                paths.cgroup()
            },
        },
        volumes: Some(Volumes::new(paths, &facts.name, config.kubelet_dir.clone())),
        pulls: Semaphore::new(PULLS_MAX),
        known: Known::default(),
        host: host.clone(),
        stats: Stats::default(),
        orders: Orders::default(),
        isolation: (config.owns_network() && !config.disable_network_policies)
            .then(|| Isolation::with_dns(&facts.name, &paths.network(), dns_service(config))),
    })
}

async fn runtime(
    config: &Config,
    paths: &Paths,
    sandboxes: &SandboxHealth,
    shutdown: &Shutdown,
) -> Result<Cri, Error> {
    let socket = socket_path(config.runtime_endpoint.as_ref().unwrap_or(&paths.socket));
    let runtime = Cri::connect(&socket);
    if config.runtime_endpoint.is_some() {
        runtime.version().await?;
    } else {
        containerd::external_cni::select(paths, config.cni.as_ref())?;
        let installed = containerd::installed::Installed::read();
        let start = containerd::ensure(paths).await?;
        tracing::info!(?start, socket = %socket.display(), "containerd runs");
        pause::ensure(&runtime, &socket).await?;
        let watch = containerd::supervise::run(
            paths.clone(),
            installed,
            runtime.clone(),
            sandboxes.clone(),
        );
        tasks::spawn_until("containerd-watch", shutdown.clone(), watch);
    }
    for controller in crate::missing_controllers("/sys/fs/cgroup".as_ref()) {
        tracing::warn!(controller, "a cgroup controller is missing, and its limits do not work");
    }
    preload::preload(&paths.data, &socket).await;
    crate::pod_logs::VAR_LOG.adopt(&paths.logs, &runtime).await;
    Ok(runtime)
}
