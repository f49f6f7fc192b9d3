//! Publishes this node's network settings as Node annotations, for other nodes and the load
//! balancer controller, and counts the nodes that can run system pods.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ClusterResourceScope;
use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_client::Key;
use kijabi_client::well_known::{CONTROL_PLANE, INGRESS_PORTS, RESERVED_PORTS, SERVICE_LB};
use kijabi_common::ip::{self, Dual, Family, IpNet, OfFamily as _};
use kube::api::{Patch, PatchParams};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Notify, watch};

use crate::services::Directory;
use crate::wireguard::PublicKey;
use crate::{Backend, ReservedPorts};

/// The node's [`Backend`]. Agents that lack it route directly within a subnet and have no tunnel there.
const BACKEND: &str = "kijabi.io/pod-network";
const WIREGUARD_KEY: &str = "kijabi.io/wireguard-key";
/// The annotation that lists the external addresses at which a node reaches API servers behind NAT.
pub const EXTERNAL_SERVERS: &str = "kijabi.io/external-api-servers";
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// A partial Node. Its images and conditions would take most of the memory.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct SeenNode {
    pub(crate) metadata: ObjectMeta,
    #[serde(default)]
    spec: NodeSpec,
    #[serde(default)]
    status: Status,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
struct Status {
    #[serde(default)]
    addresses: Vec<NodeAddress>,
}

impl kube::Resource for SeenNode {
    type DynamicType = ();
    type Scope = ClusterResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        "Node".into()
    }

    fn group((): &()) -> Cow<'_, str> {
        "".into()
    }

    fn version((): &()) -> Cow<'_, str> {
        "v1".into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        "nodes".into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Keeps `count` at the number of Nodes with `label` that take the cluster's own pods, until dropped.
pub async fn count_open(directory: Directory, label: &'static str, count: watch::Sender<usize>) {
    let changed = Arc::new(Notify::new());
    let waking = changed.clone();
    directory.on_node_change(move || waking.notify_one());
    directory.nodes.wait_synced().await;
    loop {
        let now = directory.nodes.all().iter().filter(|it| it.is_open(label)).count();
        count.send_if_modified(|before| std::mem::replace(before, now) != now);
        changed.notified().await;
        // Nodes join in bursts, and the scheduler has to see them too.
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// The ranges of a Node's pods.
pub fn pod_ranges(spec: &NodeSpec) -> Option<Dual<IpNet>> {
    let all = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
    Dual::among(all.filter_map(|it| ip::range(it)))
}

impl SeenNode {
    pub(crate) fn pod_range(&self, family: Family) -> Option<IpNet> {
        pod_ranges(&self.spec)?.of(family)
    }

    pub(crate) fn internal_addresses(&self) -> Option<Dual<IpAddr>> {
        let internal = self.status.addresses.iter().filter(|it| it.type_ == "InternalIP");
        Dual::among(internal.filter_map(|it| it.address.parse().ok()))
    }

    /// The `ExternalIP` that stands for this one of its own addresses.
    pub(crate) fn external_address(&self, own: IpAddr) -> Option<IpAddr> {
        let external = self.status.addresses.iter().filter(|it| it.type_ == "ExternalIP");
        let is_host = |it: IpAddr| {
            !(it.is_loopback() || it.is_unspecified() || it.is_multicast() || ip::is_link_local(it))
        };
        let mut external = external.filter_map(|it| it.address.parse::<IpAddr>().ok());
        external.find(|it| *it != own && it.family() == own.family() && is_host(*it))
    }

    /// Whether it reaches an API server at this external address.
    pub(crate) fn uses_external(&self, address: IpAddr) -> bool {
        self.annotation(EXTERNAL_SERVERS)
            .is_some_and(|all| all.split(',').any(|it| it.parse() == Ok(address)))
    }

    /// Where it reaches the API server that is `listed`, if not there.
    pub(crate) fn external_server(&self, listed: IpAddr, nodes: &[Arc<Self>]) -> Option<IpAddr> {
        let masters = nodes.iter().filter(|it| {
            it.metadata.labels.as_ref().is_some_and(|it| it.contains_key(CONTROL_PLANE))
        });
        let there = masters.filter(|it| it.addresses().any(|it| it == listed));
        there.filter_map(|it| it.external_address(listed)).find(|it| self.uses_external(*it))
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let parsed = self.status.addresses.iter().filter_map(|it| it.address.parse().ok());
        parsed.take(crate::limits::NODE_ADDRESSES_MAX)
    }

    /// The addresses that its connections to other nodes' pods come from, if it runs the built-in ingress.
    pub(crate) fn ingress_sources(&self) -> Vec<IpAddr> {
        let tunnel = pod_ranges(&self.spec).into_iter().flat_map(Dual::iter).map(|it| it.network());
        let all = tunnel.chain(self.internal_addresses().into_iter().flat_map(Dual::iter));
        all.filter(|_| self.annotation(INGRESS_PORTS).is_some()).collect()
    }

    pub(crate) fn has_taint(&self, key: &str) -> bool {
        self.spec.taints.iter().flatten().any(|it| it.key == key)
    }

    /// Whether it has this label, and no taint but that of the control plane.
    fn is_open(&self, label: &str) -> bool {
        let mut taints = self.spec.taints.iter().flatten();
        self.metadata.labels.as_ref().is_some_and(|it| it.contains_key(label))
            && self.spec.unschedulable != Some(true)
            && taints.all(|it| it.key == "node-role.kubernetes.io/control-plane")
    }

    /// `None` for an agent of an earlier release. A backend of a later release uses the tunnel.
    pub(crate) fn backend(&self) -> Option<Backend> {
        Some(self.annotation(BACKEND)?.parse().unwrap_or_default())
    }

    pub(crate) fn wireguard_key(&self) -> Option<PublicKey> {
        PublicKey::parse(self.annotation(WIREGUARD_KEY)?)
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }

    /// Whether the difference matters to the network. Most updates are only heartbeats.
    pub(crate) fn differs(&self, other: &Self) -> bool {
        let (one, two) = (&self.metadata, &other.metadata);
        (&self.spec, &self.status, &one.uid) != (&other.spec, &other.status, &two.uid)
            || (&one.labels, &one.annotations) != (&two.labels, &two.annotations)
            || one.deletion_timestamp != two.deletion_timestamp
    }
}

/// What a node says about its network.
#[derive(Clone, Debug)]
pub struct Annotations {
    /// `None` with another pod network than the built-in one.
    pub backend: Option<Backend>,
    /// Whether LoadBalancer Services may get the node's address.
    pub servicelb: bool,
    /// The ports that they cannot have.
    pub reserved: ReservedPorts,
    /// The TCP ports on which the built-in ingress listens while there are Ingresses for it.
    pub ingress_ports: Vec<u16>,
}

impl Annotations {
    /// Keeps them on the Node until dropped.
    pub async fn publish(self, node: String, client: kube::Client, directory: Directory) {
        self.publish_with(None, node, client, directory).await;
    }

    /// The same, with the node's WireGuard key if it has one.
    pub async fn publish_with(
        self,
        key: Option<PublicKey>,
        node: String,
        client: kube::Client,
        directory: Directory,
    ) {
        let (mut wanted, wake) = (self.values(), Arc::new(Notify::new()));
        wanted.insert(WIREGUARD_KEY, key.map(|it| it.as_str().to_owned()));
        let waking = wake.clone();
        directory.on_node_change(move || waking.notify_one());
        let (api, key) = (kube::Api::<Node>::all(client), Key::new("", node.clone()));
        loop {
            let is_current = directory.nodes.get(&key).is_none_or(|own| {
                wanted.iter().all(|(name, value)| own.annotation(name) == value.as_deref())
            });
            let patch = Patch::Merge(json!({"metadata": {"annotations": wanted}}));
            if is_current {
                wake.notified().await;
            } else {
                if let Err(error) = api.patch(&node, &PatchParams::default(), &patch).await {
                    tracing::warn!(%error, "cannot annotate the Node with its network settings");
                }
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }

    fn values(&self) -> BTreeMap<&'static str, Option<String>> {
        let reserved = self.reserved.all().map(|(protocol, port)| format!("{port}/{protocol}"));
        let ingress = self.ingress_ports.iter().filter(|it| **it > 0).map(|it| format!("{it}/TCP"));
        let list = |ports: Vec<String>| (!ports.is_empty()).then(|| ports.join(","));
        BTreeMap::from([
            (BACKEND, self.backend.map(|it| it.name().to_owned())),
            (SERVICE_LB, Some(if self.servicelb { "enabled" } else { "disabled" }.to_owned())),
            (RESERVED_PORTS, list(reserved.collect())),
            (INGRESS_PORTS, list(ingress.collect())),
        ])
    }
}
