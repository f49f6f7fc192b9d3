//! `--runtime-config`: which of the built-in groups, versions and resources are served.

use anyhow::{anyhow, ensure};
use kijabi_kinds::catalogue::KINDS;
use kijabi_kinds::kind::Kind;

use super::gates::pairs;
use super::table::boolean;

/// Wildcard keys. No alpha or beta API is served, so only the first two have an effect.
const LEVELS: [&str; 5] = ["api/all", "api/ga", "api/beta", "api/alpha", "api/legacy"];
/// Groups of Kubernetes that have only alpha and beta versions.
const UNSERVED_GROUPS: [&str; 2] = ["internal.apiserver.k8s.io", "lifecycle.k8s.io"];
/// In Kubernetes this is an extension, which [`LEVELS`] do not reach.
const METRICS_GROUP: &str = "metrics.k8s.io";

/// The keys and their values. The core group's keys begin with `/v1`.
fn switches(list: &str) -> anyhow::Result<Vec<(String, bool)>> {
    let mut all = Vec::new();
    for (key, value) in pairs(list) {
        let is_on = boolean(value.filter(|value| !value.is_empty()).unwrap_or("true"))
            .map_err(|why| anyhow!("invalid value for {key} in --runtime-config: {why}"))?;
        if LEVELS.contains(&key) {
            all.push((key.to_owned(), is_on));
            continue;
        }
        let short = key.strip_prefix("api/").unwrap_or(key);
        let is_core = short.split('/').next() == Some("v1");
        let full = if is_core { format!("/{short}") } else { key.to_owned() };
        let parts: Vec<_> = full.split('/').collect();
        ensure!(
            matches!(parts.len(), 2 | 3),
            "invalid key {key} in --runtime-config: it must be GROUP/VERSION or GROUP/VERSION/RESOURCE"
        );
        ensure!(
            UNSERVED_GROUPS.contains(&parts[0]) || KINDS.iter().any(|kind| kind.group == parts[0]),
            "invalid key {key} in --runtime-config: Kubernetes has no group {}",
            parts[0]
        );
        ensure!(
            is_on
                || !has_version(parts[0], parts[1])
                || KINDS.iter().any(|kind| names(&full, kind)),
            "invalid key {key} in --runtime-config: that version has no such resource"
        );
        all.push((full, is_on));
    }
    Ok(all)
}

fn has_version(group: &str, version: &str) -> bool {
    KINDS.iter().any(|kind| kind.group == group && kind.version == version)
}

/// The keys that switch a kind, the most specific one first.
fn keys(kind: &Kind) -> Vec<String> {
    let version = format!("{}/{}", kind.group, kind.version);
    let mut keys = vec![format!("{version}/{}", kind.plural), version];
    if kind.group != METRICS_GROUP {
        keys.extend(["api/ga", "api/all"].map(str::to_owned));
    }
    keys
}

fn names(key: &str, kind: &Kind) -> bool {
    keys(kind).iter().any(|own| own == key)
}

/// The kinds that a value of `--runtime-config` turns off.
pub(crate) fn disabled(list: &str) -> anyhow::Result<Vec<&'static Kind>> {
    let switches = switches(list)?;
    let given = |key: &String| switches.iter().rfind(|(own, _)| own == key).map(|(_, on)| *on);
    let off: Vec<_> =
        KINDS.iter().filter(|kind| keys(kind).iter().find_map(given) == Some(false)).collect();
    let is_any_left = KINDS.iter().filter(|kind| kind.group != METRICS_GROUP).count()
        > off.iter().filter(|kind| kind.group != METRICS_GROUP).count();
    ensure!(is_any_left, "--runtime-config turns off every API");
    Ok(off)
}

/// The warning about the APIs that a value turns on and that Kijabi does not have.
pub(super) fn warning(list: &str) -> anyhow::Result<Option<String>> {
    let is_missing = |key: &str| key == "api/all" || !KINDS.iter().any(|kind| names(key, kind));
    let missing = switches(list)?.into_iter().filter(|(key, is_on)| *is_on && is_missing(key));
    let missing: Vec<_> = missing.map(|(key, _)| key).collect();
    Ok((!missing.is_empty()).then(|| {
        format!("--runtime-config={}: alpha and beta APIs are not served", missing.join(","))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn off(list: &str) -> Vec<&'static str> {
        disabled(list).unwrap().iter().map(|kind| kind.plural).collect()
    }

    #[test]
    fn the_most_specific_key_decides_in_any_order() {
        assert_eq!(off("batch/v1=false"), ["cronjobs", "jobs"]);
        assert_eq!(off("batch/v1/jobs,batch/v1=false"), ["cronjobs"]);
        assert_eq!(off("api/v1/pods=false,v1/secrets=false"), ["pods", "secrets"]);
        assert_eq!(off("batch/v1=false,batch/v1=true"), [""; 0]);
        assert_eq!(off("api/legacy=false,api/alpha=false,api/beta=false"), [""; 0]);
        let few = off("api/v1=true,api/all=false");
        assert!(few.contains(&"jobs") && !few.contains(&"pods"));
    }
}
