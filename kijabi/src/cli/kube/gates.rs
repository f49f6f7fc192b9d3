//! `--feature-gates` and `--runtime-config`. Neither changes what is served: a wish that is met anyway
//! passes, and any other gets a warning or is refused.

use anyhow::{anyhow, ensure};
use kijabi_meta::catalogue::KINDS;

use super::table::boolean;

/// Gates whose features are always on.
const ON: [&str; 15] = [
    "APIPriorityAndFairness",
    "CRDValidationRatcheting",
    "CustomResourceFieldSelectors",
    "CustomResourceValidationExpressions",
    "DynamicResourceAllocation",
    "ImageVolume",
    "InPlacePodVerticalScaling",
    "MultiCIDRServiceAllocator",
    "MutatingAdmissionPolicy",
    "RotateKubeletServerCertificate",
    "SidecarContainers",
    "UserNamespacesSupport",
    "ValidatingAdmissionPolicy",
    "VolumeAttributesClass",
    "WatchList",
];

fn pairs(list: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let all = list.split(',').map(str::trim).filter(|pair| !pair.is_empty());
    all.map(|pair| pair.split_once('=').map_or((pair, None), |(a, b)| (a.trim(), Some(b.trim()))))
}

// Differs from Kubernetes: gates cannot be switched, and the name of one is not checked.
/// The warning about a value of `--feature-gates`, if it needs one.
pub(super) fn feature_gates(list: &str) -> anyhow::Result<Option<String>> {
    let mut unmet = Vec::new();
    for (gate, value) in pairs(list) {
        let is_on = boolean(value.unwrap_or_default())
            .map_err(|why| anyhow!("invalid value for {gate} in --feature-gates: {why}"))?;
        let gate = gate.strip_prefix("kube:").unwrap_or(gate);
        let is_met = if is_on { ON.contains(&gate) } else { gate == "AllAlpha" };
        if !is_met {
            unmet.push(format!("{gate}={is_on}"));
        }
    }
    let why = "gates cannot be switched; features are as by default in Kubernetes 1.36";
    Ok((!unmet.is_empty())
        .then(|| format!("--feature-gates={} has no effect: {why}", unmet.join(","))))
}

/// The warning about a value of `--runtime-config`. An API that would stay on is refused.
pub(super) fn runtime_config(list: &str) -> anyhow::Result<Option<String>> {
    let mut unmet = Vec::new();
    for (api, value) in pairs(list) {
        let is_on = boolean(value.filter(|value| !value.is_empty()).unwrap_or("true"))
            .map_err(|why| anyhow!("invalid value for {api} in --runtime-config: {why}"))?;
        let name = api.strip_prefix("api/").unwrap_or(api);
        let is_served = matches!(name, "all" | "ga")
            || KINDS.iter().any(|kind| {
                let version = kind.api_version();
                version == name || format!("{version}/{}", kind.plural) == name
            });
        ensure!(
            is_on || !is_served,
            "--runtime-config={api}=false is not supported: the API would still be served"
        );
        if is_on && (!is_served || name == "all") {
            unmet.push(api);
        }
    }
    let why = "only the APIs that are on by default in Kubernetes 1.36 are served";
    Ok((!unmet.is_empty())
        .then(|| format!("--runtime-config={} has no effect: {why}", unmet.join(","))))
}
