//! The values of `--disable`: built-in components (also by their k3s names) and manifests.

use kijabi_agent::Config;
use serde::{Deserialize, Serialize};

use super::ingress::IngressPorts;

pub const HELM: &str = "helm-controller";
pub const DNS: &str = "coredns";
pub const PROXY: &str = "kube-proxy";
const POLICIES: &str = "network-policy";
const BALANCER: &str = "servicelb";
const INGRESS: [&str; 2] = ["ingress", "traefik"];
const PARTS: [&str; 7] = [HELM, DNS, PROXY, POLICIES, BALANCER, INGRESS[0], INGRESS[1]];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(transparent)]
pub struct Disabled {
    /// Turn a built-in part off; workers need the flag, too: ingress (or traefik), servicelb, coredns, kube-proxy,
    /// network-policy, helm-controller. Any other name is that of a manifest, whose objects are deleted.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = name)]
    pub disable: Vec<String>,
}

impl Disabled {
    pub fn is_empty(&self) -> bool {
        self.disable.is_empty()
    }

    pub fn has(&self, part: &str) -> bool {
        self.disable.iter().any(|name| name == part)
    }

    pub fn ingress_ports(&self, given: IngressPorts) -> IngressPorts {
        if INGRESS.iter().any(|name| self.has(name)) { IngressPorts(0, 0) } else { given }
    }

    /// Disables the agent's components.
    pub fn apply(&self, config: &mut Config) {
        config.network.disable_servicelb |= self.has(BALANCER);
        if INGRESS.iter().any(|name| self.has(name)) {
            config.ingress_ports.clear();
        }
        config.disable_dns = self.has(DNS);
        config.disable_service_proxy = self.has(PROXY);
        config.disable_network_policies = self.has(POLICIES);
    }

    /// The names that are close to that of a built-in part, each with that part.
    pub fn misspelt(&self) -> Vec<(String, &'static str)> {
        let near =
            |name: String| kijabi_common::spelling::nearest(&name, PARTS).map(|it| (name, it));
        self.manifests().into_iter().filter_map(near).collect()
    }

    /// A manifest may have the name of the part that it replaces.
    pub fn manifests(&self) -> Vec<String> {
        self.disable.iter().filter(|name| !PARTS.contains(&name.as_str())).cloned().collect()
    }
}

/// Rejects k3s components that cannot be disabled here.
fn name(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        "metrics-server" => Err("leave it out: a metrics-server takes over once it is installed"),
        "local-storage" => Err("leave it out: a newer default StorageClass replaces local-path"),
        name => Ok(name.to_owned()),
    }
}
