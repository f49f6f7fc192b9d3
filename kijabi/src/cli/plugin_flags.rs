//! The flags of `init`, `join` and `agent` for a node's CNI and CSI plugins and its cloud.

use std::net::IpAddr;
use std::path::PathBuf;

use kijabi_agent::{Cloud, ExternalCni};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PluginFlags {
    /// Use the CNI plugin configured in this directory (usually /etc/cni/net.d) instead of the
    /// built-in pod network and network policies.
    #[arg(long = "cni-conf-dir", value_name = "DIR", value_parser = absolute, conflicts_with = "container_runtime_endpoint")]
    pub(crate) cni_conf: Option<PathBuf>,
    /// Directory of that plugin's programs.
    #[arg(long = "cni-bin-dir", value_name = "DIR", value_parser = absolute, default_value = "/opt/cni/bin", requires = "cni_conf")]
    cni_bin: PathBuf,
    /// Directory for pods' volumes, plugin sockets and seccomp profiles; /var/lib/kubelet if not given.
    #[arg(long, value_name = "DIR", value_parser = absolute)]
    pub(crate) root_dir: Option<PathBuf>,
    /// Leave the Node's initialization and addresses to a cloud controller manager.
    #[arg(long, value_parser = ["external"])]
    pub(crate) cloud_provider: Option<String>,
    /// This machine's name in its cloud, for the Node's spec.providerID.
    #[arg(long, value_name = "ID")]
    pub(crate) provider_id: Option<String>,
    /// The address that the Node shows as its ExternalIP. With WireGuard, other nodes also try it.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "cloud_provider")]
    pub(crate) node_external_ip: Option<IpAddr>,
}

impl PluginFlags {
    pub(crate) fn cloud(&self) -> Cloud {
        Cloud {
            external_provider: self.cloud_provider.is_some(),
            provider_id: self.provider_id.clone(),
            external_ip: self.node_external_ip,
        }
    }

    pub(crate) fn cni(&self) -> Option<ExternalCni> {
        Some(ExternalCni { conf_dir: self.cni_conf.clone()?, bin_dir: self.cni_bin.clone() })
    }
}

fn absolute(text: &str) -> std::io::Result<PathBuf> {
    std::path::absolute(text)
}
