//! `--feature-gates`. A gate is accepted at the value that Kijabi implements, as `gates.txt` has it.

use anyhow::{anyhow, bail};
use kijabi_kinds::gates;
use kijabi_model::version::Level;

use super::table::boolean;

/// The keys and values of `a=1,b,c=2`.
pub(super) fn pairs(list: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let all = list.split(',').map(str::trim).filter(|pair| !pair.is_empty());
    all.map(|pair| pair.split_once('=').map_or((pair, None), |(a, b)| (a.trim(), Some(b.trim()))))
}

// Differs from Kubernetes: gates cannot be switched.
/// Validates `--feature-gates` and returns its warnings.
pub(super) fn feature_gates(list: &str) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for (gate, value) in pairs(list) {
        let is_on = boolean(value.unwrap_or_default())
            .map_err(|why| anyhow!("invalid value for {gate} in --feature-gates: {why}"))?;
        let gate = gate.strip_prefix("kube:").unwrap_or(gate);
        let Some(row) = gates::named(gate) else {
            bail!("--feature-gates: Kubernetes {} has no gate {gate}", Level::CURRENT);
        };
        let given = format!("--feature-gates={gate}={is_on}");
        let why = row.why;
        match (row.status, is_on) {
            ("off", false) | ("accept", _) => {}
            (_, true) if row.since.is_some() => {}
            ("on" | "off" | "refuse", _) => bail!("{given} is not supported: {why}"),
            _ => warnings.push(format!("{given} has no effect: {why}")),
        }
    }
    Ok(warnings)
}

/// A value of `--emulated-version`.
pub(crate) fn level(text: &str) -> Result<Level, String> {
    let level = Level::parse(text.strip_prefix("kube=").unwrap_or(text));
    let level = level.filter(|it| (Level::OLDEST..=Level::CURRENT).contains(it));
    level.ok_or_else(|| format!("it must be from {} to {}", Level::OLDEST, Level::CURRENT))
}

/// Validates version flags that have nothing to set: clients follow the API server, and nothing
/// beyond its API level is stored.
pub(super) fn check_version(flag: &str, value: &str) -> anyhow::Result<()> {
    let is_before_oldest = Level::parse(value) == Some(Level::new(Level::OLDEST.minor() - 1));
    if value.is_empty() || flag == "min-compatibility-version" && is_before_oldest {
        return Ok(());
    }
    level(value).map(drop).map_err(|why| anyhow!("--{flag}={value} is not supported: {why}"))
}
