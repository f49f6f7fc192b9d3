//! The flags of `up`, `init`, `join` and `agent` for a node's network.

use kijabi_network::{Backend, Options};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NetworkFlags {
    /// How this node reaches the pods of others: vxlan; host-gw, for plain routes to nodes on the
    /// same subnet that use host-gw too; or wireguard, which machines that join take over from `init`.
    #[arg(long, value_name = "BACKEND", default_value = "vxlan")]
    pub(crate) pod_network_backend: Backend,
    /// MTU of pods and of the tunnel; that of the node's interface less 50, or 60 with wireguard, if not given.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(i64::from(Options::MTU_MIN)..))]
    pod_network_mtu: Option<u16>,
    /// Do not add rules for pod traffic to the host's firewall.
    #[arg(long)]
    ignore_host_firewall: bool,
    /// TCP ports that, like the cluster's own, no Service or host port may take on node addresses;
    /// 0 for none.
    #[arg(long, value_name = "PORTS", value_delimiter = ',', default_value = "22")]
    reserved_ports: Vec<u16>,
    /// Do not give this node's address to LoadBalancer Services. On a control plane machine: no
    /// node's address.
    #[arg(long)]
    disable_servicelb: bool,
}

impl NetworkFlags {
    pub(crate) fn options(&self) -> Options {
        Options {
            backend: self.pod_network_backend,
            mtu: self.pod_network_mtu,
            ignore_host_firewall: self.ignore_host_firewall,
            reserved_ports: self.reserved_ports.clone(),
            disable_servicelb: self.disable_servicelb,
        }
    }
}
