//! Starts the parts of the node's network, and tells the heartbeat when they do not work.

mod lookups;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kijabi_client::events::{EventApi, Recorder};
use kijabi_common::ip::{Dual, Family, IpNet, OfFamily as _};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_network::balancers::Balancers;
use kijabi_network::bridge;
use kijabi_network::dns::Sockets;
use kijabi_network::host_ports::HostPorts;
use kijabi_network::nodes::{Annotations, count_open, pod_ranges};
use kijabi_network::proxy::{LocalDns, ServiceProxy, has_dns_rules};
use kijabi_network::services::Directory;
use kijabi_network::{Backend, PodNetwork, wireguard};
use tokio::sync::watch;

use crate::containerd::{self, Paths};
use crate::node::host::Host;
use crate::pod::Shared;
use crate::{Config, Error, components};

/// How often the Node is asked for its pod range while it has none.
const POD_CIDR_EVERY: Duration = Duration::from_secs(1);
/// After this time, the API server is assumed to be unavailable.
const REGISTRATION_WAIT_MAX: Duration = Duration::from_secs(1);

/// What the network of one node is made from.
pub(crate) struct Network<'a> {
    pub(crate) config: &'a Config,
    pub(crate) paths: &'a Paths,
    pub(crate) shared: &'a Arc<Shared>,
    pub(crate) directory: &'a Directory,
    pub(crate) shutdown: &'a Shutdown,
}

impl Network<'_> {
    /// Waits for the node's registration. If the API is away, the pods that an earlier agent has left
    /// get their DNS server meanwhile.
    pub(crate) async fn await_node(
        &self,
        node: impl Future<Output = Node>,
    ) -> (Node, Option<LocalDns>) {
        let mut node = Box::pin(node);
        if let Ok(node) = tokio::time::timeout(REGISTRATION_WAIT_MAX, &mut node).await {
            return (node, None);
        }
        let (names, mut dns) = (self.paths.network(), None);
        if let Some(service) = dns_service(self.config)
            && has_dns_rules(&names, service.family()).await
        {
            dns = self.start_dns(
                bridge::configured_ranges(&names).filter(|_| self.config.owns_network()),
            );
        }
        (node.await, dns)
    }

    /// Starts everything but the service proxy, which is returned. On the built-in network this waits
    /// until `node` has a pod range.
    pub(crate) async fn start(
        &self,
        node: Node,
        dns: Option<LocalDns>,
    ) -> Result<ServiceProxy, Error> {
        let Self { config, shared, directory, shutdown, .. } = *self;
        let (names, host) = (self.paths.network(), &shared.host);
        let cluster = config
            .cluster_cidr
            .as_deref()
            .map(str::parse)
            .transpose()
            .map_err(|why: String| Error::config(why))?;
        self.spawn("network-monitor", host.network.clone().run());
        self.spawn("network-condition", report_problems(host.clone()));
        let (standbys, dns_standbys) = watch::channel(Vec::new());
        let own = if config.owns_network() { self.pod_range(node).await } else { None };
        let is_encrypted = own.is_some() && config.network.backend == Backend::Wireguard;
        let key = if is_encrypted { Some(wireguard::own_key(&names).await?) } else { None };
        if let Some(pods) = own {
            self.start_pod_network(pods, cluster, standbys).await?;
        }
        let (client, name) = (config.client.clone(), config.node_name.clone());
        let events = Recorder::spawn(client, "kube-proxy", name, EventApi::Core, shutdown.clone());
        if let Some(isolation) = shared.isolation.clone() {
            let (client, monitor) = (config.client.clone(), host.network.clone());
            isolation.admit_ingress(directory);
            let enforcing = isolation.run(client, monitor, events.clone(), shutdown.clone());
            tasks::spawn("network-policies", enforcing);
        } else if config.disable_network_policies {
            kijabi_network::policies::remove(&names).await?;
        }
        let (node, device) = (config.node_name.clone(), names.balancers());
        let balancers = Balancers { node, device, directory: directory.clone() };
        tasks::spawn("load-balancers", balancers.run(host.network.clone(), shutdown.clone()));
        let annotations = Annotations {
            backend: own.map(|_| config.network.backend),
            servicelb: !config.network.disable_servicelb,
            reserved: host.reserved_ports.clone(),
            ingress_ports: config.ingress_ports.clone(),
        };
        let (node, client) = (config.node_name.clone(), config.client.clone());
        let publishing = annotations.publish(key, node, client, directory.clone());
        self.spawn("network-annotations", publishing);
        let dns = dns.or_else(|| self.start_dns(own)).map(|dns| {
            let standby = own.and_then(|it| it.of(dns.service.family())).map(|it| it.network());
            LocalDns { standby, ..dns }
        });
        let proxy = ServiceProxy {
            node: config.node_name.clone(),
            names,
            directory: directory.clone(),
            cluster,
            own,
            dns,
            dns_standbys,
            health_port: config.proxy_health_port,
            metrics_address: config.proxy_metrics_port.map(|port| (shared.node.ip, port).into()),
            reserved: host.reserved_ports.clone(),
            events,
            monitor: host.network.clone(),
            control: Arc::default(),
        };
        let forwards = !config.disable_service_proxy;
        let (node, control) = (shared.clone(), proxy.control.clone());
        self.spawn("addon-pods", async move {
            components::report(reporter(&node, forwards), control, dns).await;
        });
        let ((count, open_nodes), node) = (watch::channel(0), shared.clone());
        self.spawn("open-nodes", count_open(directory.clone(), components::AGENT_LABEL, count));
        self.spawn("addon-spread", async move {
            components::spread(reporter(&node, forwards), open_nodes).await;
        });
        directory.follow(&config.client, shutdown);
        Ok(proxy)
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        tasks::spawn_until(name, self.shutdown.clone(), task);
    }

    /// The node's pod ranges as soon as it has some; `None` after the shutdown.
    async fn pod_range(&self, mut node: Node) -> Option<Dual<IpNet>> {
        let nodes: kube::Api<Node> = kube::Api::all(self.config.client.clone());
        loop {
            if let Some(ranges) = node.spec.as_ref().and_then(pod_ranges) {
                return Some(ranges);
            }
            tokio::select! {
                () = self.shutdown.wait() => return None,
                () = tokio::time::sleep(POD_CIDR_EVERY) => {}
            }
            if let Ok(found) = nodes.get(&self.config.node_name).await {
                node = found;
            }
        }
    }

    async fn start_pod_network(
        &self,
        pods: Dual<IpNet>,
        cluster: Option<Dual<IpNet>>,
        dns_standbys: watch::Sender<Vec<IpAddr>>,
    ) -> Result<(), Error> {
        let (options, addresses) = (&self.config.network, self.shared.addresses());
        let (names, monitor) = (|| self.paths.network(), || self.shared.host.network.clone());
        if bridge::configured_ranges(&names()).is_some_and(|before| before != pods) {
            self.leave_range().await?;
        }
        let (backend, mtu) = (options.backend, options.mtu);
        let mut network = PodNetwork { names: names(), addresses, pods, cluster, backend, mtu };
        let underlay = network.underlay();
        if backend == Backend::Wireguard && mtu.is_none() {
            network.mtu = Some(wireguard::pod_mtu(underlay).await?);
        }
        self.spawn(
            "pod-bridge",
            network.clone().keep_bridge(self.config.masquerades_ipv6, monitor()),
        );
        let firewall = network.clone().keep_firewall(!options.ignore_host_firewall, monitor());
        self.spawn("host-firewall", firewall);
        let plugins = containerd::config::cni_folder()?;
        self.spawn("host-ports", HostPorts { names: names(), plugins, monitor: monitor() }.run());
        if !underlay.is_loopback() {
            let (node, directory) = (self.config.node_name.clone(), self.directory.clone());
            self.spawn("routes", network.keep_routes(node, directory, dns_standbys, monitor()));
        }
        Ok(())
    }

    /// Stops the sandboxes that have an address of the node's former range. Their workers start new ones.
    async fn leave_range(&self) -> Result<(), Error> {
        tracing::warn!("the node has another pod range; its pods get new addresses");
        let runtime = &self.shared.runtime;
        for uid in runtime.list().await?.keys() {
            let Ok(observed) = runtime.observe(uid).await else { continue };
            for sandbox in observed.sandboxes.iter().filter(|it| !it.ips.is_empty()) {
                if let Err(error) = runtime.stop_sandbox(&sandbox.id).await {
                    tracing::warn!(%error, uid, "cannot stop a sandbox with a former address");
                }
            }
        }
        Ok(())
    }

    /// Starts the cluster DNS server. `own` is the node's pod CIDR on the built-in network.
    fn start_dns(&self, own: Option<Dual<IpNet>>) -> Option<LocalDns> {
        let Self { config, directory, shutdown, .. } = *self;
        let service = dns_service(config).filter(|_| !config.disable_dns)?;
        let family = service.family();
        let own = own.and_then(|it| it.of(family));
        let address =
            self.shared.addresses().of(family).filter(|it| own.is_none() && !it.is_loopback());
        match Sockets::open(family, &self.paths.id, address) {
            Ok(sockets) => {
                let (port, client) = (sockets.port, config.client.clone());
                let shared = self.shared.clone();
                let pods = move || shared.known.pods();
                self.spawn(
                    "dns-failures",
                    lookups::report(client.clone(), sockets.unresolved(), pods),
                );
                let file = self.shared.host.settings.resolv_conf.clone();
                sockets.serve(
                    service,
                    file.filter(|it| !it.as_os_str().is_empty()),
                    client,
                    &config.cluster_domain,
                    directory.clone(),
                    shutdown,
                );
                Some(LocalDns { service, port, address, standby: None })
            }
            Err(error) => {
                tracing::error!(%error, "cannot serve cluster DNS on this node");
                None
            }
        }
    }
}

/// The address at which the agent answers DNS queries.
pub(crate) fn dns_service(config: &Config) -> Option<IpAddr> {
    let ranges = config.cluster_cidr.as_deref().and_then(|it| it.parse::<Dual<IpNet>>().ok());
    let families: Dual<Family> = ranges.map(Dual::families).unwrap_or_default();
    config.cluster_dns.iter().copied().find(|it| families.has(it.family()))
}

async fn report_problems(host: Arc<Host>) {
    let mut problem = host.network.problem();
    while problem.changed().await.is_ok() {
        host.status_changed.notify_one();
    }
}

fn reporter(shared: &Shared, forwards_services: bool) -> components::Reporter<'_> {
    let (addons, source) = (&shared.known.addons, shared.source.as_ref());
    components::Reporter { addons, source, ip: shared.addresses(), forwards_services }
}
