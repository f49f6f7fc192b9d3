//! The node agent, Kijabi's kubelet: registers a Node and runs its pods through a CRI runtime. It
//! is an ordinary client of the Kubernetes API.
//!
//! Containers outlive the agent and are adopted at its next start. Only [`teardown`] removes them.

pub mod api;
mod blocking;
mod capabilities;
mod cgroup_names;
mod cgroups;
mod cloud;
mod command;
pub mod components;
pub mod containerd;
mod csi;
mod devices;
mod digest;
mod downward;
mod dra;
pub(crate) mod ephemeral;
mod error;
pub mod events;
pub mod eviction;
mod format;
pub mod hollow;
pub mod image;
mod kill_requests;
pub(crate) mod limits;
pub(crate) mod log_file;
mod meminfo;
mod metrics;
mod mounts;
mod network;
pub mod node;
pub mod packages;
mod paths;
mod plugins;
pub mod pod;
mod pod_dirs;
mod pod_logs;
mod pod_manager;
mod pod_resources;
mod pod_spec;
mod pod_state;
mod proto;
pub mod quantity;
mod records;
pub mod runtime;
pub mod server;
mod static_pods;
pub mod stats;
mod systemd;
mod time;
pub mod volume;

mod agent;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use k8s_openapi::api::core::v1::Taint;

pub use agent::run;
pub use cgroups::missing_controllers;
pub use cloud::Cloud;
pub use containerd::external_cni::ExternalCni;
pub use containerd::teardown::teardown;
pub use error::Error;
use kijabi_network::dns;

/// What a node declares in its status, in the order that the API server requires.
const DECLARED_FEATURES: [&str; 2] = [
    kijabi_model::well_known::RESIZES_POD_LEVEL,
    kijabi_model::well_known::RESIZES_INIT_CONTAINERS,
];

/// Everything the agent of one node needs.
#[derive(Clone)]
pub struct Config {
    /// Name of the Node object.
    pub node_name: String,
    /// A client that may act as this node.
    pub client: kube::Client,
    /// The agent's own directory: containerd, pod volumes, logs. [`teardown`] removes it.
    pub data_dir: PathBuf,
    /// Where add-ons look for plugin sockets and pods' volumes (the kubelet's `--root-dir`).
    pub kubelet_dir: PathBuf,
    /// An existing CRI socket; without it the agent runs its own containerd under `data_dir`.
    pub runtime_endpoint: Option<PathBuf>,
    /// A CNI plugin that replaces the built-in pod network, routes and network policies.
    pub cni: Option<ExternalCni>,
    /// This node's pod range. Without it the agent waits for `spec.podCIDR` of its Node.
    pub pod_cidr: Option<String>,
    /// The cluster CIDR. Traffic from pods to other destinations is masqueraded.
    pub cluster_cidr: Option<String>,
    /// Backend, MTU and the other choices for the network.
    pub network: kijabi_network::Options,
    /// TCP ports on which other roles on this machine listen. No Service or host port gets them.
    pub own_ports: Vec<u16>,
    /// The ports of the built-in ingress, if it runs on this machine.
    pub ingress_ports: Vec<u16>,
    /// The address to report; without it the one the default route uses, or loopback.
    pub node_ip: Option<IpAddr>,
    /// The node's address of the family that `node_ip` is not of.
    pub second_node_ip: Option<IpAddr>,
    /// The port of the service proxy's `/healthz` and `/livez`, on all addresses; `None`: not served.
    pub proxy_health_port: Option<u16>,
    /// The port of the metrics of the service proxy and the DNS server, at the node's address.
    pub proxy_metrics_port: Option<u16>,
    /// Labels set on the Node beside the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Taints the Node is registered with.
    pub taints: Vec<Taint>,
    /// Service addresses of DNS for pods with dnsPolicy ClusterFirst; none: those pods get the node's
    /// own servers. The agent itself answers at the first one, unless that service has endpoints.
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// A `KubeletConfiguration` file; without it `config.yaml` in `data_dir`, if that exists.
    pub settings_file: Option<PathBuf>,
    /// Fields of a `KubeletConfiguration`, for those that the settings file does not have.
    pub settings: serde_json::Map<String, serde_json::Value>,
    /// Control plane components that run in this process. Each is shown as a mirror pod.
    pub components: Vec<&'static str>,
    /// The node's HTTPS server; none: no logs can be fetched from this node.
    pub server: Option<ServerConfig>,
    /// Answers that server's paths below `/kijabi`.
    pub admin: Option<server::AdminHandler>,
    /// The cloud provider settings.
    pub cloud: Cloud,
    /// Whether another server is the cluster DNS.
    pub disable_dns: bool,
    /// Whether another proxy forwards Services.
    pub disable_service_proxy: bool,
    /// Whether another program enforces NetworkPolicies, or none.
    pub disable_network_policies: bool,
    /// Whether pods with global IPv6 addresses leave the cluster under the node's address, too.
    pub masquerades_ipv6: bool,
}

/// The node's HTTPS server (the kubelet's port 10250).
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Where to listen; port 0 picks a free one, which the Node then reports.
    pub bind: SocketAddr,
    /// PEM file of the serving certificate chain.
    pub cert: PathBuf,
    /// PEM file of its private key.
    pub key: PathBuf,
    /// PEM file of the CA that signs the clients' certificates.
    pub client_ca: PathBuf,
}

impl Config {
    /// Whether the agent provides the pod network. An external runtime brings its own.
    fn owns_network(&self) -> bool {
        self.runtime_endpoint.is_none() && self.cni.is_none()
    }

    fn reserved_ports(&self) -> kijabi_network::ReservedPorts {
        let server = self.server.as_ref().map(|it| it.bind.port());
        let own = self
            .own_ports
            .iter()
            .copied()
            .chain(server)
            .chain(self.proxy_health_port)
            .chain(self.proxy_metrics_port);
        self.network.reserved(own)
    }

    /// A configuration with Kubernetes' defaults for everything that has one.
    pub fn new(node_name: impl Into<String>, client: kube::Client, data_dir: PathBuf) -> Self {
        Self {
            node_name: node_name.into(),
            client,
            data_dir,
            kubelet_dir: PathBuf::from("/var/lib/kubelet"),
            runtime_endpoint: None,
            cni: None,
            pod_cidr: None,
            cluster_cidr: None,
            network: kijabi_network::Options::default(),
            own_ports: Vec::new(),
            ingress_ports: Vec::new(),
            node_ip: None,
            second_node_ip: None,
            proxy_health_port: Some(10256),
            proxy_metrics_port: Some(10249),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            settings_file: None,
            settings: serde_json::Map::new(),
            components: Vec::new(),
            server: None,
            admin: None,
            cloud: Cloud::default(),
            disable_dns: false,
            disable_service_proxy: false,
            disable_network_policies: false,
            masquerades_ipv6: false,
        }
    }
}
