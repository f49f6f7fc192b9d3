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
    pub fn nft_table(&self) -> String {
        format!("kijabi-{}", self.id)
    }

    /// The directory in which containerd looks for the CNI configuration.
    pub fn cni_conf(&self) -> PathBuf {
        self.dir.join("net.d")
    }

    /// The directory in which the host-local plugin records assigned addresses.
    pub fn cni_ipam(&self) -> PathBuf {
        self.dir.join("ipam")
    }
}
