//! Entry points that are kept for released callers, mostly IPv4 forms of dual-stack ones.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use k8s_openapi::api::core::v1::Pod;
use kijabi_client::events::Recorder;
use kijabi_common::ip::{Dual, Family};
use kijabi_common::tasks::Shutdown;
use tokio::sync::{oneshot, watch};

use crate::dns::Sockets;
use crate::nodes::Annotations;
use crate::policies::Isolation;
use crate::proxy::{Control, LocalDns, ServiceProxy};
use crate::services::Directory;
use crate::{Backend, Error, Monitor, Names, PodNetwork, ReservedPorts};
use crate::{bridge, firewall, floating, preflight};

fn dual(range: Ipv4Net) -> Dual<IpNet> {
    IpNet::V4(range).into()
}

fn narrow(range: IpNet) -> Option<Ipv4Net> {
    if let IpNet::V4(range) = range { Some(range) } else { None }
}

/// Passes a list on whenever it changes, for ever.
async fn relay<A, B>(
    mut from: watch::Receiver<Vec<A>>,
    to: watch::Sender<Vec<B>>,
    convert: impl Fn(&A) -> Option<B>,
) {
    from.mark_changed();
    while from.changed().await.is_ok() {
        to.send_replace(from.borrow_and_update().iter().filter_map(&convert).collect());
    }
    std::future::pending::<()>().await;
}

/// The bridge of a [`PodNetwork`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the fields of PodNetwork")]
#[doc(hidden)]
pub struct Bridge {
    pub names: Names,
    pub address: IpAddr,
    pub pods: Ipv4Net,
    pub cluster: Option<Ipv4Net>,
    pub mtu: Option<u16>,
}

impl Bridge {
    /// See [`PodNetwork::keep_bridge_with`].
    pub async fn run(self, monitor: Arc<Monitor>) {
        self.network().keep_bridge(monitor).await;
    }

    fn network(self) -> PodNetwork {
        let Self { names, address, pods, cluster, mtu } = self;
        let (addresses, pods, cluster) = (address.into(), dual(pods), cluster.map(dual));
        PodNetwork { names, addresses, pods, cluster, backend: Backend::default(), mtu }
    }
}

/// Sets the pod network up once, for a node without peers.
#[doc(hidden)]
pub async fn configure(
    names: &Names,
    pods: Ipv4Net,
    cluster: Option<Ipv4Net>,
) -> Result<(), Error> {
    let (names, address) = (names.clone(), Family::V4.localhost());
    Bridge { names, address, pods, cluster, mtu: None }.network().configure_bridge().await
}

/// See [`bridge::configured_ranges`].
#[doc(hidden)]
pub fn configured_range(names: &Names) -> Option<Ipv4Net> {
    bridge::configured_ranges(names)?.iter().find_map(narrow)
}

/// The rules of a [`PodNetwork`] in the host's firewall.
#[derive(Debug)]
#[doc(hidden)]
pub struct Firewall {
    /// The names of the agent's devices.
    pub names: Names,
    /// The range of all pods. With `None` the agent's rules are removed.
    pub pods: Option<Ipv4Net>,
}

impl Firewall {
    /// See [`PodNetwork::keep_firewall`].
    pub async fn run(self, monitor: Arc<Monitor>) {
        let (pods, port) =
            (self.pods.into_iter().map(IpNet::V4).collect(), Backend::default().port());
        firewall::Rules { names: self.names, pods, port }.keep(monitor).await;
    }
}

/// The routes of a [`PodNetwork`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the fields of PodNetwork and the arguments of keep_routes")]
#[doc(hidden)]
pub struct Routes {
    pub node: String,
    pub names: Names,
    pub address: Ipv4Addr,
    pub pods: Ipv4Net,
    pub cluster: Option<Ipv4Net>,
    pub backend: Backend,
    pub mtu: Option<u16>,
    pub directory: Directory,
    pub dns_standbys: watch::Sender<Vec<Ipv4Addr>>,
}

impl Routes {
    /// See [`PodNetwork::keep_routes`].
    pub async fn run(self, monitor: Arc<Monitor>) {
        let Self { node, names, address, pods, cluster, backend, mtu, directory, dns_standbys } =
            self;
        let bridge = Bridge { names, address: address.into(), pods, cluster, mtu };
        let (network, (sender, standbys)) = (bridge.network(), watch::channel(Vec::new()));
        let narrow = |it: &IpAddr| narrow((*it).into()).map(|it| it.addr());
        tokio::join!(
            PodNetwork { backend, ..network }.keep_routes(node, directory, sender, monitor),
            relay(standbys, dns_standbys, narrow)
        );
    }
}

/// A [`LocalDns`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields of LocalDns")]
#[doc(hidden)]
pub struct DnsServer {
    pub service: Ipv4Addr,
    pub port: u16,
    pub address: Option<Ipv4Addr>,
    pub standby: Option<Ipv4Addr>,
}

/// A [`ServiceProxy`].
#[allow(missing_docs, reason = "the fields of ServiceProxy")]
#[doc(hidden)]
pub struct Proxy {
    pub node: String,
    pub names: Names,
    pub directory: Directory,
    pub cluster: Option<Ipv4Net>,
    pub own: Option<Ipv4Net>,
    pub dns: Option<DnsServer>,
    pub dns_standbys: watch::Receiver<Vec<Ipv4Addr>>,
    pub health_port: Option<u16>,
    pub metrics_address: Option<SocketAddr>,
    pub reserved: ReservedPorts,
    pub monitor: Arc<Monitor>,
    pub events: Recorder,
    pub control: Arc<Control>,
}

impl Proxy {
    /// See [`ServiceProxy::run`].
    pub async fn run(self, ready: oneshot::Sender<()>, shutdown: Shutdown) {
        let (sender, dns_standbys) = watch::channel(Vec::new());
        let proxy = ServiceProxy {
            node: self.node,
            names: self.names,
            directory: self.directory,
            cluster: self.cluster.map(dual),
            own: self.own.map(dual),
            dns: self.dns.map(|it| LocalDns {
                service: it.service.into(),
                port: it.port,
                address: it.address.map(Into::into),
                standby: it.standby.map(Into::into),
            }),
            dns_standbys,
            health_port: self.health_port,
            metrics_address: self.metrics_address,
            reserved: self.reserved,
            monitor: self.monitor,
            events: self.events,
            control: self.control,
        };
        tokio::select! {
            () = relay(self.dns_standbys, sender, |it| Some(IpAddr::V4(*it))) => {}
            () = proxy.run(ready, shutdown) => {}
        }
    }
}

#[doc(hidden)]
impl Sockets {
    /// See [`Sockets::open_in`].
    pub fn open(id: &str, node_ip: Option<Ipv4Addr>) -> io::Result<Self> {
        Self::open_in(Family::V4, id, node_ip.map(Into::into))
    }

    /// See [`Sockets::serve_at`].
    pub fn serve(
        self,
        service: Ipv4Addr,
        client: kube::Client,
        domain: &str,
        directory: Directory,
        shutdown: &Shutdown,
    ) {
        self.serve_at(service.into(), client, domain, directory, shutdown);
    }
}

#[doc(hidden)]
impl Isolation {
    /// See [`Isolation::with_dns`].
    pub fn new(node: &str, names: &Names, dns: Option<Ipv4Addr>) -> Arc<Self> {
        Self::with_dns(node, names, dns.map(Into::into))
    }

    /// See [`Isolation::isolate_all`].
    pub async fn isolate(&self, pod: &Pod, address: &str) -> Result<(), String> {
        self.isolate_all(pod, &[address.to_owned()]).await
    }
}

/// Answers for the address until `term`, and for 8 s more at least, or until [`give_up`].
#[doc(hidden)]
pub async fn hold(address: Ipv4Addr, term: Shutdown) {
    floating::hold_during(address.into(), term).await;
}

/// See [`floating::release`].
#[doc(hidden)]
pub async fn give_up(address: Ipv4Addr) {
    floating::release(address.into()).await;
}

/// A [`preflight::Conflict`].
#[derive(Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields of Conflict")]
#[doc(hidden)]
pub struct Overlap {
    pub network: Ipv4Net,
    pub device: Option<String>,
    pub is_minor: bool,
}

/// See [`preflight::conflicts`].
#[doc(hidden)]
pub fn overlaps(range: Ipv4Net, own: &Names) -> Vec<Overlap> {
    let overlap = |preflight::Conflict { network, device, is_minor }| {
        Some(Overlap { network: narrow(network)?, device, is_minor })
    };
    preflight::conflicts(range.into(), own).into_iter().filter_map(overlap).collect()
}

/// See [`preflight::nft_problem_in`].
#[doc(hidden)]
pub fn nft_problem() -> Option<String> {
    preflight::nft_problem_in(Family::V4)
}

/// See [`preflight::input_filter_in`].
#[doc(hidden)]
pub fn input_filter() -> Option<String> {
    preflight::input_filter_in(Family::V4)
}

#[doc(hidden)]
impl PodNetwork {
    /// Sets the bridge up and repairs it, until dropped.
    pub async fn keep_bridge(self, monitor: Arc<Monitor>) {
        self.keep_bridge_with(false, monitor).await;
    }
}

#[doc(hidden)]
impl Annotations {
    /// Keeps them on the Node until dropped.
    pub async fn publish(self, node: String, client: kube::Client, directory: Directory) {
        self.publish_with(None, node, client, directory).await;
    }
}
