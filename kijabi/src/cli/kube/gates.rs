//! `--feature-gates`. A gate is accepted at the value that Kijabi implements, as `gates.txt` has it.

use anyhow::{anyhow, bail};

use super::table::{boolean, parse};

/// The keys and values of `a=1,b,c=2`.
pub(super) fn pairs(list: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let all = list.split(',').map(str::trim).filter(|pair| !pair.is_empty());
    all.map(|pair| pair.split_once('=').map_or((pair, None), |(a, b)| (a.trim(), Some(b.trim()))))
}

// Differs from Kubernetes: gates cannot be switched.
/// The warnings about a value of `--feature-gates`, or its refusal.
pub(super) fn feature_gates(list: &str) -> anyhow::Result<Vec<String>> {
    let (rows, mut warnings) = (parse([include_str!("gates.txt")]), Vec::new());
    for (gate, value) in pairs(list) {
        let is_on = boolean(value.unwrap_or_default())
            .map_err(|why| anyhow!("invalid value for {gate} in --feature-gates: {why}"))?;
        let gate = gate.strip_prefix("kube:").unwrap_or(gate);
        let Some(row) = rows.iter().find(|row| row.name == gate) else {
            bail!("--feature-gates: Kubernetes 1.36 has no gate {gate}");
        };
        let given = format!("--feature-gates={gate}={is_on}");
        match (row.verdict(), is_on) {
            (("on", _), true) | (("off", _), false) | (("accept", _), _) => {}
            (("warn", why), _) => warnings.push(format!("{given} has no effect: {why}")),
            ((_, why), _) => bail!("{given} is not supported: {why}"),
        }
    }
    Ok(warnings)
}
