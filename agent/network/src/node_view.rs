//! The fields and annotations of a Node that the network reads.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::ClusterResourceScope;
use k8s_openapi::api::core::v1::{NodeAddress, NodeSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_common::ip::{self, Dual, Family, IpNet, OfFamily as _};
use kijabi_model::well_known::{CONTROL_PLANE, INGRESS_PORTS};
use serde::Deserialize;

use crate::Backend;
use crate::wireguard::PublicKey;

/// The node's [`Backend`]. Agents that lack it route directly within a subnet and have no tunnel there.
pub(crate) const BACKEND: &str = "kijabi.io/pod-network";
pub(crate) const WIREGUARD_KEY: &str = "kijabi.io/wireguard-key";
/// The annotation that lists the external addresses at which a node reaches API servers behind NAT.
pub const EXTERNAL_SERVERS: &str = "kijabi.io/external-api-servers";

/// A partial Node. Its images and conditions would take most of the memory, and
/// [the view](crate::views) lacks them.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct NodeView {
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

impl kube::Resource for NodeView {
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

/// The ranges of a Node's pods.
pub fn pod_ranges(spec: &NodeSpec) -> Option<Dual<IpNet>> {
    let all = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
    Dual::among(all.filter_map(|it| ip::range(it)))
}

impl NodeView {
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
    pub(crate) fn is_open(&self, label: &str) -> bool {
        let mut taints = self.spec.taints.iter().flatten();
        self.metadata.labels.as_ref().is_some_and(|it| it.contains_key(label))
            && self.spec.unschedulable != Some(true)
            && taints.all(|it| it.key == "node-role.kubernetes.io/control-plane")
    }

    /// `None` for a node without Kijabi's pod network. A backend of a later release uses the tunnel.
    pub(crate) fn backend(&self) -> Option<Backend> {
        Some(self.annotation(BACKEND)?.parse().unwrap_or_default())
    }

    pub(crate) fn wireguard_key(&self) -> Option<PublicKey> {
        PublicKey::parse(self.annotation(WIREGUARD_KEY)?)
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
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
