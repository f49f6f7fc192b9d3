//! The configurable settings of a node's network.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::Error;

/// The default ports of the store, the API server and its local balancer, the node server, the
/// proxy's metrics and health check, the controller manager and the scheduler.
pub(crate) const CLUSTER_PORTS: [u16; 9] =
    [2379, 2380, 6443, 6444, 10_249, 10_250, 10_256, 10_257, 10_259];
const SSH_PORT: u16 = 22;
/// Assigned by IANA.
pub(crate) const VXLAN_PORT: u16 = 4789;

/// How packets reach the pods of other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backend {
    /// Always through the tunnel. The network sees only the nodes' own addresses.
    #[default]
    Vxlan,
    /// By plain routes to nodes on the same subnet that also use this, else through the tunnel.
    HostGw,
    /// Encrypted, to nodes that also use this. Others are not reached at all.
    Wireguard,
}

impl Backend {
    /// Its name in flags and annotations.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::HostGw => "host-gw",
            Self::Wireguard => "wireguard",
        }
    }

    /// The UDP port of its tunnel.
    pub(crate) fn port(self) -> u16 {
        if self == Self::Wireguard { crate::wireguard::PORT } else { VXLAN_PORT }
    }
}

impl std::str::FromStr for Backend {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let found =
            [Self::Vxlan, Self::HostGw, Self::Wireguard].into_iter().find(|it| it.name() == text);
        found.ok_or_else(|| Error::Config(format!("{text:?} is not vxlan, host-gw or wireguard")))
    }
}

/// The network settings of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Options {
    /// How packets reach the pods of other nodes.
    pub backend: Backend,
    /// The MTU of pods and of the tunnel, instead of one derived from the node's interface.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Do not add rules for pods to the host's firewall.
    pub ignore_host_firewall: bool,
    /// TCP ports that, like the cluster's own, no Service or host port may take on node addresses.
    #[serde(deserialize_with = "kijabi_common::config_text::or_empty")]
    pub reserved_ports: Vec<u16>,
    /// Do not give node addresses to LoadBalancer Services.
    pub disable_servicelb: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            backend: Backend::default(),
            mtu: None,
            ignore_host_firewall: false,
            reserved_ports: vec![SSH_PORT],
            disable_servicelb: false,
        }
    }
}

impl Options {
    /// The smallest MTU that IPv4 hosts must support.
    pub const MTU_MIN: u16 = 576;

    /// Whether nothing was chosen.
    pub fn are_default(&self) -> bool {
        *self == Self::default()
    }

    /// The ports that Services and pods may not take. `own` are those that this machine listens on.
    pub fn reserved(&self, own: impl IntoIterator<Item = u16>) -> ReservedPorts {
        let all = CLUSTER_PORTS.into_iter().chain(self.reserved_ports.iter().copied()).chain(own);
        ReservedPorts(all.filter(|port| *port > 0).collect(), self.backend)
    }
}

/// Ports on node addresses that always reach the node itself: these TCP ports, and the tunnel's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedPorts(BTreeSet<u16>, Backend);

impl ReservedPorts {
    /// Each port with its protocol as Kubernetes writes it.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, u16)> {
        self.0.iter().map(|port| ("TCP", *port)).chain([("UDP", self.1.port())])
    }
}
