//! The settings of the built-in pod network, which `bridge`, `firewall` and `routes` implement.

use std::net::IpAddr;

use kijabi_common::ip::{Dual, IpNet, OfFamily as _};

use crate::{Backend, Names};

/// The built-in pod network of one node.
#[derive(Clone, Debug)]
pub struct PodNetwork {
    /// The names of its devices, tables and files.
    pub names: Names,
    /// The node's addresses.
    pub addresses: Dual<IpAddr>,
    /// The ranges of this node's pods.
    pub pods: Dual<IpNet>,
    /// The ranges of all pods. Nothing outside them is routed, and what leaves them is masqueraded.
    pub cluster: Option<Dual<IpNet>>,
    /// How this node wants to reach the others.
    pub backend: Backend,
    /// The MTU of pods and of the tunnel, if it is not derived from the node's interface.
    pub mtu: Option<u16>,
}

impl PodNetwork {
    /// The node's end of the tunnel. It carries both families, over that of the first pod range, on
    /// which all nodes agree.
    pub fn underlay(&self) -> IpAddr {
        self.addresses.led_by(self.pods.first().family()).first()
    }

    /// The cluster's range in the family of one of this node's, or else that one.
    pub(crate) fn cluster_of(&self, pods: IpNet) -> IpNet {
        self.cluster.and_then(|it| it.of(pods.family())).unwrap_or(pods)
    }
}
