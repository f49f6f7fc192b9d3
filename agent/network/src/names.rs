//! The names of one agent's devices, tables and files. Several agents can share a machine.

use std::path::PathBuf;

/// Names what one agent keeps in the kernel and on disk for its network.
#[derive(Clone, Debug)]
pub struct Names {
    /// Eight hex digits that are unique to the agent's data directory.
    pub id: String,
    /// The directory for CNI files and other network state.
    pub dir: PathBuf,
}

impl Names {
    /// The Linux bridge that joins this node's pods.
    pub fn bridge(&self) -> String {
        format!("kj{}", self.id)
    }

    /// The tunnel to other nodes.
    pub fn tunnel(&self) -> String {
        format!("kjt{}", self.id)
    }

    /// The device with the addresses of load balancers.
    pub fn balancers(&self) -> String {
        format!("kjl{}", self.id)
    }

    /// The nft table with this node's masquerading rule; the names of the others start with it.
    pub(crate) fn nft_table(&self) -> String {
        format!("kijabi-{}", self.id)
    }

    /// The name of the network in the CNI configuration.
    pub(crate) fn cni_network(&self) -> String {
        format!("kijabi-{}", self.id)
    }

    /// Whether a device is named like those of this or another agent.
    pub(crate) fn is_agent_device(name: &str) -> bool {
        let id = name.strip_prefix("kj").map(|it| it.trim_start_matches(['t', 'l']));
        id.is_some_and(|id| id.len() == 8 && id.bytes().all(|it| it.is_ascii_hexdigit()))
    }

    /// The directory in which containerd looks for the CNI configuration.
    pub fn cni_conf(&self) -> PathBuf {
        self.dir.join("net.d")
    }

    /// The directory in which the host-local plugin records assigned addresses.
    pub(crate) fn cni_ipam(&self) -> PathBuf {
        self.dir.join("ipam")
    }
}
