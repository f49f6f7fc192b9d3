//! The fields of a pod that policies need. Every node caches all pods, and whole ones would take
//! ten times the memory. Only those of [the view](crate::views) arrive.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, PodIP};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_client::pods::is_terminal;
use kijabi_common::ip::{Dual, Family};
use serde::Deserialize;

use crate::dns::{POD_CONTAINER, POD_IMAGE};

#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct PodView {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    node_name: Option<String>,
    #[serde(default)]
    host_network: bool,
    #[serde(default)]
    containers: Vec<Container>,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct Container {
    #[serde(default)]
    name: String,
    #[serde(default)]
    image: String,
    #[serde(default)]
    ports: Vec<Port>,
}

#[derive(Clone, Debug, Deserialize)]
struct Port {
    name: Option<String>,
    #[serde(rename = "containerPort")]
    number: i32,
    protocol: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    #[serde(default, rename = "podIPs")]
    pod_ips: Vec<PodIP>,
}

/// A pod with an address of its own, in one family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) namespace: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) address: Option<IpAddr>,
    /// Its named ports: name, protocol as `nft` writes it, and number.
    pub(super) ports: Vec<(String, &'static str, u16)>,
    /// Whether it runs on this node.
    pub(super) is_local: bool,
}

// === impl PodView ===

kijabi_client::stands_for_pods!(PodView);

impl PodView {
    /// `None` if it has no pod IP of this family, or the IP may have been reused.
    pub(super) fn member(&self, node: &str, family: Family) -> Option<Member> {
        let is_finished = is_terminal(self.status.phase.as_deref());
        let all = self.status.pod_ip.iter().chain(self.status.pod_ips.iter().map(|it| &it.ip));
        let address =
            Dual::among(all.filter_map(|it| it.parse().ok())).and_then(|it| it.of(family));
        address.filter(|_| !is_finished && !self.spec.host_network && !self.is_built_in_dns())?;
        let ports = self.spec.containers.iter().flat_map(|container| &container.ports);
        let ports = ports.filter_map(|port| {
            let protocol = protocol(port.protocol.as_deref())?;
            Some((port.name.clone()?, protocol, u16::try_from(port.number).ok()?))
        });
        Some(Member {
            namespace: self.metadata.namespace.clone().unwrap_or_default(),
            labels: self.metadata.labels.clone().unwrap_or_default(),
            address,
            ports: ports.collect(),
            is_local: self.spec.node_name.as_deref() == Some(node),
        })
    }

    /// Such a pod shows an address of its node, from which others' masqueraded connections come, too.
    fn is_built_in_dns(&self) -> bool {
        self.metadata.namespace.as_deref() == Some("kube-system")
            && matches!(&self.spec.containers[..], [it] if it.name == POD_CONTAINER && it.image == POD_IMAGE)
    }
}

// === impl Member ===

impl Member {
    /// A pod of this node that was just given an address, which the API does not know yet.
    pub(super) fn starting(pod: &Pod, address: IpAddr) -> Self {
        let spec = pod.spec.as_ref();
        let containers = spec.into_iter().flat_map(|spec| &spec.containers);
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        let ports = ports.filter_map(|port| {
            let protocol = protocol(port.protocol.as_deref())?;
            Some((port.name.clone()?, protocol, u16::try_from(port.container_port).ok()?))
        });
        Self {
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            address: Some(address),
            ports: ports.collect(),
            is_local: true,
        }
    }
}

/// A protocol as `nft` writes it.
pub(super) fn protocol(name: Option<&str>) -> Option<&'static str> {
    match name {
        None | Some("TCP") => Some("tcp"),
        Some("UDP") => Some("udp"),
        Some("SCTP") => Some("sctp"),
        Some(_) => None,
    }
}
