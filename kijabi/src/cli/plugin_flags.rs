//! The flags of `init`, `join` and `agent` that locate a node's CNI and CSI plugins.

use std::path::PathBuf;

use kijabi_agent::ExternalCni;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PluginFlags {
    /// Use the CNI plugin configured in this directory (usually /etc/cni/net.d) instead of the
    /// built-in pod network and network policies.
    #[arg(long = "cni-conf-dir", value_name = "DIR", value_parser = absolute, conflicts_with = "container_runtime_endpoint")]
    cni_conf: Option<PathBuf>,
    /// Directory of that plugin's programs.
    #[arg(long = "cni-bin-dir", value_name = "DIR", value_parser = absolute, default_value = "/opt/cni/bin", requires = "cni_conf")]
    cni_bin: PathBuf,
    /// Directory for CSI drivers, device plugins and seccomp profiles; /var/lib/kubelet if not given.
    #[arg(long, value_name = "DIR", value_parser = absolute)]
    pub(crate) root_dir: Option<PathBuf>,
}

impl PluginFlags {
    pub(crate) fn cni(&self) -> Option<ExternalCni> {
        Some(ExternalCni { conf_dir: self.cni_conf.clone()?, bin_dir: self.cni_bin.clone() })
    }
}

fn absolute(text: &str) -> std::io::Result<PathBuf> {
    std::path::absolute(text)
}
