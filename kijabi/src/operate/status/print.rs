//! A status report as text.

use std::collections::BTreeSet;

use kijabi_lifecycle::cluster::survey::{Member, Survey};

use super::{Floating, Machine, Redundancy, Report, Reporter};

pub(super) fn text(report: &Report) -> String {
    let mut lines = Vec::new();
    let mut add = |head: &str, text: String| lines.push(format!("{head:<14}{text}"));
    add("Machine:", machine(&report.machine));
    if let Some(store) = &report.store {
        add("Store:", summary(store));
        for member in &store.members {
            add("", row(member, store.lag(member)));
        }
    }
    for (index, server) in report.api_servers.iter().enumerate() {
        let state = match (&server.version, server.ready) {
            (version, true) => format!("ready      {}", version.as_deref().unwrap_or_default()),
            (Some(version), false) => format!("not ready  {version}"),
            (None, false) => "no answer".to_owned(),
        };
        let head = if index == 0 { "API servers:" } else { "" };
        add(head, format!("{:<22} {state}", server.address.to_string()));
    }
    if let Some(level) = &report.api_level {
        add("API level:", level.clone());
    }
    if report.upgrade_unfinished {
        add("Upgrade:", "not finished; on a control plane machine: kijabi upgrade --finish".into());
    }
    if let Some(Floating { server, holder }) = &report.floating_address {
        let state = if server.ready { "ready" } else { "not ready" };
        let holder = holder.as_ref().map(|name| format!("Lease of {name}")).unwrap_or_default();
        add("Floating:", format!("{:<22} {state:<10} {holder}", server.address.to_string()));
    }
    let nodes = report.nodes.as_ref().map(|nodes| {
        let ready = nodes.iter().filter(|node| node.ready).count();
        let versions: BTreeSet<&str> = nodes.iter().map(|node| node.version.as_str()).collect();
        let versions: Vec<&str> = versions.into_iter().collect();
        format!("{ready} of {} ready  {}", nodes.len(), versions.join(" "))
    });
    let head = if report.store.is_some() { "Nodes:" } else { "This node:" };
    add(head, nodes.unwrap_or_else(|| "unknown".to_owned()));
    if !report.machines.is_empty() {
        add("Reports:", reports(&report.machines));
        let alone = report.machines.iter().filter(|it| it.report.is_none() && it.error.is_none());
        let alone: Vec<_> = alone.map(|it| it.name.as_str()).collect();
        if !alone.is_empty() {
            add("", format!("an agent alone runs on {}", super::problem::listed(&alone)));
        }
    }
    if let Some(first) = &report.certificate {
        add("Certificates:", format!("the first expires {} ({})", first.expires, first.file));
    }
    if report.store.is_some() {
        let last = report.last_backup.as_ref().map(|it| format!("{} ({})", it.time, it.location));
        add("Last backup:", last.unwrap_or_else(|| "none known to this machine".to_owned()));
    }
    if let Some(rotation) = report.rotation {
        add("Rotation:", rotation.to_owned());
    }
    if let Some(found) = &report.redundancy {
        add("Redundancy:", redundancy(found));
    }
    add("Health:", if report.healthy { "healthy" } else { "NOT HEALTHY" }.to_owned());
    lines.extend(report.problems.iter().map(|problem| format!("  - {problem}")));
    lines.join("\n")
}

fn machine(machine: &Machine) -> String {
    let who = match (&machine.name, machine.address) {
        (Some(name), Some(first)) => {
            let addresses = kijabi_common::ip::Dual::new(first, machine.second_address);
            format!("{name} ({addresses}), {}", machine.role)
        }
        _ => "kijabi up".to_owned(),
    };
    let state = machine.pid.map_or("not running".to_owned(), |pid| format!("running as pid {pid}"));
    format!("{who}, kijabi {} ({}), {state}", machine.version, machine.commit)
}

fn reports(machines: &[Reporter]) -> String {
    let given = || machines.iter().filter_map(|it| it.report.as_ref());
    let times = || given().flat_map(|it| &it.paths).map(|it| it.round_trip_ms);
    let head = format!("from {} of {} machines", given().count(), machines.len());
    let (open, all) = (times().flatten().count(), times().count());
    match times().max() {
        None => head,
        Some(None) => format!("{head}, none of {all} paths open"),
        Some(Some(longest)) => {
            format!("{head}, {open} of {all} paths open, round trips up to {longest} ms")
        }
    }
}

fn redundancy(found: &Redundancy) -> String {
    let reasons = found.reasons.join("; ");
    match found.survives_loss_of_any_master {
        Some(true) => "survives the loss of any one control plane machine".to_owned(),
        Some(false) => format!("would not survive the loss of a control plane machine: {reasons}"),
        None => format!("unknown: {reasons}"),
    }
}

fn summary(store: &Survey) -> String {
    let quorum = if store.has_quorum { "quorum" } else { "NO QUORUM" };
    match store.voters() {
        (_, 0) => "no member answers".to_owned(),
        (up, all) => format!("{quorum}, {up} of {all} members answer, {} needed", all / 2 + 1),
    }
}

fn row(member: &Member, lag: Option<u64>) -> String {
    let name = if member.name.is_empty() { "(unstarted)" } else { &member.name };
    let head = format!("{name:<12} {:<16} {:<26}", member.id, member.peer_urls.join(","));
    let Some(lag) = lag else { return format!("{head} no answer") };
    let Some(status) = &member.status else { return format!("{head} starting  lag {lag}") };
    let role = match (status.is_leader, member.is_learner) {
        (true, _) => "leader",
        (_, true) => "learner",
        _ => "follower",
    };
    let size = status.size_bytes as f64 / f64::from(1_u32 << 20);
    let quota = match status.quota_bytes >> 20 {
        0 => String::new(),
        quota => format!(" of {quota}"),
    };
    format!("{head} {role:<8}  lag {lag}  {size:.1}{quota} MiB")
}
