//! What is wrong in a status report, and what to type. Pure but for the clock.

use std::net::SocketAddr;

use kijabi_common::clock;

use super::{NodeState, Report};
use crate::cluster::survey::{Member, Survey};
use crate::machine::expiry;
use crate::machine::settings::Settings;

/// Log entries that a member may be behind. The members are not asked at the same instant.
const LAG_MAX: u64 = 5_000;
/// Share of its quota that a store may fill.
const FULL_PERCENT: i64 = 90;
/// Certificates that renew themselves have done so before only this is left.
const LEFT_MIN_SECONDS: u64 = 21 * 86_400;
/// Well above the time that an answer may take.
const CLOCK_OFFSET_MAX_SECONDS: i64 = 30;
/// Nodes that are named in one line.
const NAMES_MAX: usize = 10;

pub(super) fn find(report: &Report, settings: Option<&Settings>) -> Vec<String> {
    let mut found = Vec::new();
    if report.machine.pid.is_none() {
        let why = report.machine.last_error.as_ref().map(|why| format!("it failed with: {why}"));
        let remedy = why.as_deref().unwrap_or("systemctl start kijabi");
        found.push(format!("kijabi is not running on this machine: {remedy}"));
    }
    if let Some(store) = &report.store {
        found.extend(of_quorum(store));
        found.extend(store.unidentified.iter().map(|(address, why)| {
            format!("a store member runs at {address}, but cannot be asked: {}", with_hint(why))
        }));
        let of_member = |member| of_member(member, store.has_quorum, settings);
        found.extend(store.members.iter().filter_map(of_member));
    }
    for server in report.api_servers.iter().filter(|server| !server.ready) {
        let address = server.address;
        found.push(match &server.error {
            None => format!("API server {address} is not ready: see /readyz?verbose there"),
            Some(why) => format!("API server {address} does not answer: {}", with_hint(why)),
        });
    }
    for server in &report.api_servers {
        if let Some(offset) = server.clock_offset.filter(|it| it.abs() > CLOCK_OFFSET_MAX_SECONDS) {
            let (address, how) =
                (server.address.ip(), if offset > 0 { "ahead of" } else { "behind" });
            found.push(format!("the clock of {address} is {} s {how} this machine's; on both: timedatectl set-ntp true", offset.abs()));
        }
    }
    if let Some(floating) = report.floating_address.as_ref().filter(|it| !it.server.ready) {
        found.push(format!(
            "no API server is ready at the floating address {}; with a quorum it moves within 20 s",
            floating.server.address
        ));
    }
    let Some(nodes) = &report.nodes else {
        found.push("the nodes cannot be read from the API".to_owned());
        return found;
    };
    let mut name = |state: &str, is: fn(&NodeState) -> bool, remedy: &str| {
        let names: Vec<&str> =
            nodes.iter().filter(|it| is(it)).map(|it| it.name.as_str()).collect();
        if !names.is_empty() {
            let more = if names.len() > NAMES_MAX { ", …" } else { "" };
            let names = names[..names.len().min(NAMES_MAX)].join(", ");
            found.push(format!("nodes {state}: {names}{more}; {remedy}"));
        }
    };
    name("not ready", |it| !it.ready, "see `kubectl describe node`");
    name("that do not answer", |it| it.ready && it.suspected, "check their power and network");
    name(
        "with a full disk",
        |it| it.disk_pressure,
        "make room in the data directory there, then wait five minutes or restart kijabi",
    );
    if settings.is_some_and(|own| nodes.iter().all(|node| node.name != own.node_name)) {
        found.push(
            "this machine's Node does not exist: a restart of kijabi registers it".to_owned(),
        );
    }
    found
}

/// Adds the likely cause to an error of TLS, which arrives as text.
fn with_hint(error: &str) -> String {
    let has = |words: &[&str]| words.iter().any(|word| error.contains(word));
    if has(&["not valid yet", "certificate expired", "CertificateExpired"]) {
        format!("{error}; compare the clocks of both machines")
    } else if has(&["UnknownIssuer", "UnknownCA", "BadSignature"]) {
        format!(
            "{error}; a machine that has missed a CA rotation needs `kijabi reset` and `kijabi join`"
        )
    } else {
        error.to_owned()
    }
}

fn of_quorum(store: &Survey) -> Option<String> {
    let (up, all) = store.voters();
    let state = match all {
        0 => "no store member answers".to_owned(),
        _ => format!("the store has no quorum: {up} of {all} members answer"),
    };
    let place = store.most_advanced().filter(|_| up > 1);
    let place = place.map(|best| format!(" on {}, with kijabi stopped on the others", best.name));
    (!store.has_quorum).then(|| {
        // Those that run may have a quorum, or be about to.
        if !store.unidentified.is_empty() || up > all / 2 {
            return state;
        }
        format!(
            "{state}; start the missing machines, or if they are lost for good: kijabi recover{}",
            place.unwrap_or_default()
        )
    })
}

fn of_member(member: &Member, has_quorum: bool, settings: Option<&Settings>) -> Option<String> {
    let name = if member.name.is_empty() { &member.id } else { &member.name };
    let own = settings.filter(|own| own.node_name == member.name);
    if let Some((own, plane)) = own.and_then(|own| Some((own, own.control_plane.as_ref()?))) {
        let url = format!("https://{}", SocketAddr::new(own.node_ip, plane.store_peer_port));
        if !member.peer_urls.contains(&url) {
            return Some(format!(
                "the store knows this machine by another address; on a machine that has a quorum: \
                 kijabi store member update {} --peer-urls {url}",
                member.id
            ));
        }
    }
    let Some(status) = &member.status else {
        if member.runs() {
            return Some(format!("store member {name} runs, but does not serve clients yet"));
        }
        let remedy = format!("; if its machine is lost for good: kijabi remove {name}");
        let remedy = if has_quorum && own.is_none() { remedy.as_str() } else { "" };
        return Some(format!("store member {name} does not answer{remedy}"));
    };
    let is_full =
        status.quota_bytes > 0 && status.size_bytes / FULL_PERCENT >= status.quota_bytes / 100;
    if status.alarms.iter().any(|alarm| alarm == "NOSPACE") {
        Some(format!(
            "store member {name} reports the alarm {}: delete objects, and it ends by itself; or raise \
             quota-backend-bytes under store-args in machine.yaml, restart, and `etcdctl alarm disarm`",
            status.alarms.join(", ")
        ))
    } else if !status.alarms.is_empty() {
        Some(format!("store member {name} reports the alarm {}", status.alarms.join(", ")))
    } else if is_full {
        Some(format!(
            "store member {name} has filled over {FULL_PERCENT}% of its quota: delete objects, or \
             raise quota-backend-bytes under store-args in machine.yaml"
        ))
    } else if let Some(at) = member.closed_port {
        Some(format!(
            "store member {name} runs, but this machine cannot connect to {at}, so the quorum may not \
             survive the loss of another machine: open TCP port {} between all control plane machines",
            at.port()
        ))
    } else if status.lag > LAG_MAX {
        Some(format!("store member {name} is {} entries behind", status.lag))
    } else {
        None
    }
}

pub(super) fn of_certificates(all: &[expiry::Certificate]) -> Vec<String> {
    let now = clock::wall_ms() / 1_000;
    let ending = all.iter().filter(|it| it.not_after < now + LEFT_MIN_SECONDS);
    let line = |it: &expiry::Certificate| {
        let state = match it.not_after.checked_sub(now) {
            Some(left) => format!("expires in {} days", left / 86_400),
            None => "has expired".to_owned(),
        };
        let remedy = match (it.is_renewed(all), it.is_authority) {
            (true, _) => "kijabi certs renew",
            (false, true) => "kijabi certs rotate-ca on a control plane machine",
            (false, false) => "replace it",
        };
        format!("{} {state}: {remedy}", it.path.display())
    };
    ending.map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::survey::Status;

    #[test]
    fn a_member_is_reported_when_it_is_silent_full_alarmed_or_behind() {
        let well = || Status { size_bytes: 1 << 20, quota_bytes: 2 << 30, ..Status::default() };
        for (status, expected) in [
            (Some(well()), None),
            (Some(Status { quota_bytes: 0, ..well() }), None),
            (None, Some("kijabi remove m2")),
            (Some(Status { size_bytes: 1_950 << 20, ..well() }), Some("quota-backend-bytes")),
            (Some(Status { alarms: vec!["NOSPACE".into()], ..well() }), Some("alarm NOSPACE")),
            (Some(Status { lag: 9_000, ..well() }), Some("9000 entries behind")),
        ] {
            let member = Member { name: "m2".into(), status, ..Member::default() };
            let found = of_member(&member, true, None);
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(
                found.unwrap_or_default().contains(expected.unwrap_or_default()),
                "{expected:?}"
            );
        }
    }
}
