//! The systemd cgroup driver: the cgroups of the node, its QoS classes and its pods are slices.

use std::process::Stdio;

use anyhow::{anyhow, bail};

use super::{CPU_PERIOD_MICROS, Limits, cpu_weight};

const MANAGER: [&str; 3] =
    ["org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"];

/// Starts the slice, or updates one that runs. systemd writes its limits again at each reload, so it
/// has to know them.
pub(super) fn apply(unit: &str, limits: &Limits, is_v2: bool) -> anyhow::Result<()> {
    let properties = properties(limits, is_v2);
    let with = |head: [&str; 4], tail: &[&str]| {
        let list = properties.iter().map(String::as_str);
        call(&head.into_iter().chain(list).chain(tail.iter().copied()).collect::<Vec<_>>())
    };
    with(["StartTransientUnit", "ssa(sv)a(sa(sv))", unit, "replace"], &["0"])
        .or_else(|_| with(["SetUnitProperties", "sba(sv)", unit, "true"], &[]))
        .map_err(|why| anyhow!("creating the systemd slice {unit}: {why}"))
}

/// Stops the slice and its children, if it exists.
pub(crate) fn stop(unit: &str) {
    if let Err(why) = call(&["StopUnit", "ss", unit, "replace"]) {
        tracing::debug!(unit, why = why.to_string(), "cannot stop a slice");
    }
}

/// An array of names and values, as `busctl` takes it.
fn properties(limits: &Limits, is_v2: bool) -> Vec<String> {
    let limit = |given: Option<i64>| given.map_or(u64::MAX, |it| it as u64);
    // systemd saves a quota in whole percent.
    let per_second =
        |quota: i64| ((quota * 1_000_000 / CPU_PERIOD_MICROS) as u64).next_multiple_of(10_000);
    let shares = limits.cpu_shares.max(2);
    let mut numbers = vec![
        if is_v2 { ("CPUWeight", cpu_weight(shares) as u64) } else { ("CPUShares", shares as u64) },
        ("CPUQuotaPerSecUSec", limits.cpu_quota.map_or(u64::MAX, per_second)),
        (if is_v2 { "MemoryMax" } else { "MemoryLimit" }, limit(limits.memory_bytes)),
        ("TasksMax", limit(limits.pids)),
    ];
    if is_v2 {
        let it = limits.protection;
        numbers.extend([("MemoryMin", it.min as u64), ("MemoryLow", it.low as u64)]);
        numbers.push(("MemoryHigh", limit(limits.memory_high)));
    }
    let numbers = numbers
        .into_iter()
        .map(|(name, value)| [name.to_owned(), "t".to_owned(), value.to_string()]);
    let counted = ["CPU", "Memory", "Tasks", if is_v2 { "IO" } else { "BlockIO" }];
    let counted = counted.map(|it| [format!("{it}Accounting"), "b".to_owned(), "true".to_owned()]);
    let count = (numbers.len() + counted.len()).to_string();
    std::iter::once(count).chain(numbers.chain(counted).flatten()).collect()
}

fn call(arguments: &[&str]) -> anyhow::Result<()> {
    let mut command = crate::command::command("busctl").into_std();
    command.args(["call", "--system"]).args(MANAGER).args(arguments).stdin(Stdio::null());
    let output = command.output().map_err(|error| anyhow!("cannot run busctl: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { bail!("{}", said.trim()) }
}
