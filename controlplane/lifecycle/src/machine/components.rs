//! `components.yaml`: the settings of the node agent and the controllers that `init` and `join` were given.

use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use kijabi_agent::node::settings::Settings;
use kijabi_common::{config_text, spelling};
use kijabi_controllers::{NODE_PREFIXES, TERMINATED_PODS_MAX};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub const FILE: &str = "components.yaml";
/// The KubeSchedulerConfiguration beside it.
pub const SCHEDULER_FILE: &str = "scheduler.yaml";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Components {
    /// Fields of a KubeletConfiguration.
    #[serde(deserialize_with = "config_text::or_empty")]
    pub kubelet: Map<String, Value>,
    #[serde(deserialize_with = "config_text::or_empty")]
    pub controllers: Controllers,
    pub ipv6_masquerade: bool,
}

/// Flags of kube-controller-manager.
#[derive(clap::Args, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Controllers {
    /// Prefix length of a node's range in a cluster of one IP family.
    #[arg(long)]
    node_cidr_mask_size: Option<u8>,
    /// Prefix length of a node's IPv4 range; 24 if not given.
    #[arg(long)]
    node_cidr_mask_size_ipv4: Option<u8>,
    /// Prefix length of a node's IPv6 range; 64 if not given.
    #[arg(long)]
    node_cidr_mask_size_ipv6: Option<u8>,
    /// How many terminated pods are kept; 12500 if not given, and all if 0.
    #[arg(long)]
    terminated_pod_gc_threshold: Option<i32>,
}

impl Controllers {
    pub const FLAGS: [&str; 4] = [
        "node-cidr-mask-size",
        "node-cidr-mask-size-ipv4",
        "node-cidr-mask-size-ipv6",
        "terminated-pod-gc-threshold",
    ];

    /// Sets one of [`Self::FLAGS`].
    pub fn set(&mut self, flag: &str, value: &str) -> anyhow::Result<()> {
        let mut all = serde_json::to_value(*self)?;
        all[flag] = value.parse::<i64>().context("it must be a number")?.into();
        *self = serde_json::from_value(all)?;
        Ok(())
    }

    /// With those of `other` that are not set here.
    pub fn or(self, other: Self) -> Self {
        Self {
            node_cidr_mask_size: self.node_cidr_mask_size.or(other.node_cidr_mask_size),
            node_cidr_mask_size_ipv4: self
                .node_cidr_mask_size_ipv4
                .or(other.node_cidr_mask_size_ipv4),
            node_cidr_mask_size_ipv6: self
                .node_cidr_mask_size_ipv6
                .or(other.node_cidr_mask_size_ipv6),
            terminated_pod_gc_threshold: self
                .terminated_pod_gc_threshold
                .or(other.terminated_pod_gc_threshold),
        }
    }

    /// For a cluster with these pod ranges. With two, the size without a family is that of the first.
    pub fn node_prefixes(self, ranges: &str) -> anyhow::Result<(u8, u8)> {
        let mut prefixes = NODE_PREFIXES;
        let is_ipv6 = ranges.split(',').next().is_some_and(|it| it.contains(':'));
        let (v4, v6) = &mut prefixes;
        for (prefix, given, is_first, max) in [
            (v4, self.node_cidr_mask_size_ipv4, !is_ipv6, 29),
            (v6, self.node_cidr_mask_size_ipv6, is_ipv6, 125),
        ] {
            *prefix = given
                .or(self.node_cidr_mask_size.filter(|_| is_first))
                .filter(|it| *it != 0)
                .unwrap_or(*prefix);
            ensure!(
                *prefix <= max,
                "node-cidr-mask-size: a /{prefix} has no room for pods; the limit is {max}"
            );
        }
        Ok(prefixes)
    }

    pub fn terminated_pods_max(self) -> usize {
        let Some(given) = self.terminated_pod_gc_threshold else { return TERMINATED_PODS_MAX };
        usize::try_from(given).ok().filter(|it| *it > 0).unwrap_or(usize::MAX)
    }
}

impl Components {
    /// The defaults if there is no file.
    pub fn load(data: &Path) -> anyhow::Result<Self> {
        let path = data.join(FILE);
        let text = match config_text::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self::default());
            }
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        Self::parse(&text).with_context(|| format!("in {}", path.display()))
    }

    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let options = serde_saphyr::options! { coerce_quoted_scalars: true };
        let parsed = serde_saphyr::from_str_with_options::<Option<Self>>(text, options);
        let parsed = parsed.map_err(|error| anyhow!(spelling::explain(error)))?.unwrap_or_default();
        Settings::check(&parsed.kubelet).map_err(|why| anyhow!("kubelet: {why}"))?;
        Ok(parsed)
    }

    /// Takes from `other` what is not set here.
    pub fn complete(&mut self, other: Self) {
        for (field, value) in other.kubelet {
            self.kubelet.entry(field).or_insert(value);
        }
        self.controllers = self.controllers.or(other.controllers);
        self.ipv6_masquerade |= other.ipv6_masquerade;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_section_is_empty_and_a_number_may_be_quoted() {
        for text in ["kubelet:\ncontrollers:\n", "kubelet: null\ncontrollers: ~\n", "---\n"] {
            assert_eq!(Components::parse(text).unwrap(), Components::default(), "{text}");
        }
        let quoted = Components::parse("controllers: {node-cidr-mask-size: '25'}").unwrap();
        assert_eq!(quoted.controllers.node_cidr_mask_size, Some(25));
    }
}
