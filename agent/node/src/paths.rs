//! The layout of an agent's directory, and the names that follow from it.

use std::path::{Path, PathBuf};

use crate::digest::hex_sha256;

/// Where everything of one agent is.
#[derive(Clone, Debug)]
pub struct Paths {
    /// The agent's directory.
    pub data: PathBuf,
    /// containerd's configuration, log, images and state.
    pub containerd: PathBuf,
    /// The CRI socket.
    pub socket: PathBuf,
    /// CNI configuration, one file.
    pub cni_conf: PathBuf,
    /// Registries' `hosts.toml`, for the user to fill.
    pub certs: PathBuf,
    /// Volumes, hosts files and termination messages, by pod uid.
    pub pods: PathBuf,
    /// The `local-path` volumes.
    pub volumes: PathBuf,
    /// Logs, `<namespace>_<name>_<uid>/<container>/<attempt>.log`.
    pub logs: PathBuf,
    /// Eight hex digits that name this directory's bridge, nft table and cgroup.
    pub id: String,
}

impl Paths {
    /// The layout below `data`, which need not exist yet.
    pub fn new(data: &Path) -> Self {
        let data = std::path::absolute(data).unwrap_or_else(|_| data.to_owned());
        // The mount table has resolved paths, and the id must not change once the directory exists.
        let resolve = |known: &Path| {
            let mut resolved = known.canonicalize().ok()?;
            resolved.extend(data.strip_prefix(known).ok()?);
            Some(resolved)
        };
        let data = data.ancestors().find_map(resolve).unwrap_or_else(|| data.clone());
        let containerd = data.join("containerd");
        let id = hex_sha256(data.as_os_str().as_encoded_bytes())[..8].to_owned();
        Self {
            socket: containerd.join("c.sock"),
            cni_conf: data.join("cni/net.d"),
            certs: data.join("certs.d"),
            pods: data.join("pods"),
            volumes: data.join("volumes"),
            logs: data.join("log/pods"),
            containerd,
            data,
            id,
        }
    }

    /// The names of this agent's network devices, tables and files.
    pub fn network(&self) -> kijabi_network::Names {
        kijabi_network::Names { id: self.id.clone(), dir: self.data.join("cni") }
    }

    /// The Linux bridge that joins this node's pods.
    pub(crate) fn bridge(&self) -> String {
        self.network().bridge()
    }

    /// The tunnel to nodes on other networks.
    pub(crate) fn tunnel(&self) -> String {
        self.network().tunnel()
    }

    /// The device with the addresses of load balancers.
    pub(crate) fn balancers(&self) -> String {
        self.network().balancers()
    }

    /// The cgroup that holds all pods of this node, as an absolute cgroup path.
    pub(crate) fn cgroup(&self) -> String {
        format!("/kijabi-{}", self.id)
    }
}
