//! Derives problems and remedies from a status report.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kijabi_common::{clock, ip};
use kijabi_lifecycle::cluster::survey::{Member, Survey};
use kijabi_lifecycle::machine::expiry;
use kijabi_lifecycle::machine::settings::Settings;
use kube::ResourceExt as _;

use super::problem::Severity::{self, Critical, Warning};
use super::problem::{Kind, Problem};
use super::{NodeState, Report};
use crate::run::startup;

/// Log entries that a member may be behind. The members are not asked at the same instant.
const LAG_MAX: u64 = 5_000;
/// Share of its quota that a store may fill.
const FULL_PERCENT: i64 = 90;
/// Automatic renewal happens before this little validity is left.
const LEFT_MIN_SECONDS: u64 = 21 * 86_400;
/// Well above the time that an answer may take.
const CLOCK_OFFSET_MAX_SECONDS: i64 = 30;
/// Well above a Lease's duration and that offset together.
const LEASE_AGE_MAX_SECONDS: i64 = 60;

/// `name_at` maps an address to a machine's name.
pub(super) fn find(
    report: &Report,
    settings: Option<&Settings>,
    name_at: impl Fn(IpAddr) -> Option<String>,
) -> Vec<Problem> {
    let mut found = Vec::new();
    let at = |address: SocketAddr, problem| Problem { machine: name_at(address.ip()), ..problem };
    if report.machine.pid.is_none() {
        let stopped = "kijabi is not running on this machine";
        found.push(match &report.machine.last_error {
            Some(why) => report.own(
                Kind::Process,
                format!("{stopped}: it failed with: {why}"),
                "correct that and start it again",
            ),
            None => report.own(Kind::Process, stopped, "systemctl start kijabi"),
        });
    }
    if let Some(store) = &report.store {
        found.extend(of_quorum(store));
        found.extend(store.unidentified.iter().map(|(address, why)| {
            let message = format!("a store member runs at {address}, but cannot be asked: {why}");
            at(*address, Problem::new(Kind::Store, Critical, message, remedy_for(why)))
        }));
        let of_member = |member| of_member(member, store.has_quorum, settings);
        found.extend(store.members.iter().filter_map(of_member));
    }
    for server in report.api_servers.iter().filter(|server| !server.ready) {
        let address = server.address;
        let (message, remedy) = match &server.error {
            None => (format!("API server {address} is not ready"), "see /readyz?verbose there"),
            Some(why) => (format!("API server {address} does not answer: {why}"), remedy_for(why)),
        };
        found.push(at(address, Problem::new(Kind::ApiServer, Critical, message, remedy)));
    }
    for server in &report.api_servers {
        if let Some(offset) = server.clock_offset.filter(|it| it.abs() > CLOCK_OFFSET_MAX_SECONDS) {
            let how = if offset > 0 { "ahead of" } else { "behind" };
            let message = format!(
                "the clock of {} is {} s {how} this machine's",
                server.address.ip(),
                offset.abs()
            );
            found.push(at(
                server.address,
                Problem::new(Kind::Clock, Warning, message, "on both: timedatectl set-ntp true"),
            ));
        }
    }
    if let Some(floating) = report.floating_address.as_ref().filter(|it| !it.server.ready) {
        let message =
            format!("no API server is ready at the floating address {}", floating.server.address);
        let remedy = "with a quorum it leaves a failed machine within 20 s; if it stays, open the port there";
        let problem = Problem::new(Kind::FloatingAddress, Critical, message, remedy);
        found.push(Problem { machine: floating.holder.clone(), ..problem });
    }
    found.extend(of_nodes(report, settings));
    found
}

/// What would keep this machine from starting again, or from using an edited file.
pub(super) fn of_next_start(report: &Report, data: &Path) -> Vec<Problem> {
    if report.machine.last_error.is_some() {
        return Vec::new();
    }
    let problem = |what: &str, why: anyhow::Error| {
        // Later lines may quote the file.
        let why = format!("{why:#}");
        let message = format!("{what}: {}", why.lines().next().unwrap_or_default());
        report.own(Kind::Settings, message, "correct it")
    };
    let warning = |why| Problem {
        severity: Warning,
        ..problem("an edited file is refused, so this machine starts with its cached copy", why)
    };
    match startup::check(data) {
        Ok(refusals) => refusals.into_iter().map(warning).collect(),
        Err(why) => vec![problem("this machine would not start again", why)],
    }
}

fn of_nodes(report: &Report, settings: Option<&Settings>) -> Vec<Problem> {
    let Some(nodes) = &report.nodes else {
        let message = "the nodes cannot be read from the API";
        return vec![Problem::new(
            Kind::ApiServer,
            Critical,
            message,
            "see the other problems, and the log",
        )];
    };
    let mut found = Vec::new();
    let mut name = |state: &'static str, is: fn(&NodeState) -> bool, remedy: &str| {
        let problem = |it: &NodeState| {
            Problem::of_node(&it.name, state, Severity::of_outage(it.is_master), remedy)
        };
        found.extend(nodes.iter().filter(|it| is(it)).map(problem));
    };
    name("not ready", |it| !it.ready, "see `kubectl describe node`");
    name("that do not answer", |it| it.ready && it.suspected, "check their power and network");
    name(
        "with a full disk",
        |it| it.disk_pressure,
        "make room in the data directory there, then wait five minutes or restart kijabi",
    );
    found.extend(nodes.iter().filter(|it| it.ready).filter_map(|node| {
        let why = node.sandbox_failure.as_ref()?.replace(char::is_control, " ");
        let message = format!("pods cannot start on {}: {why}", node.name);
        let remedy = "check containerd, runc and the CNI plugins there, and see its log";
        Some(Problem::new(Kind::Node, Severity::Error, message, remedy).on(&node.name))
    }));
    if settings.is_some_and(|own| nodes.iter().all(|node| node.name != own.node_name)) {
        found.push(report.own(
            Kind::Node,
            "this machine's Node does not exist",
            "a restart of kijabi registers it",
        ));
    }
    found
}

/// Nodes whose pod range lies in another's. Of two with the same range, the newer Node is blamed.
pub(super) fn of_pod_ranges(nodes: &[Node]) -> Vec<Problem> {
    let mut all = Vec::new();
    for node in nodes {
        let ranges = node.spec.iter().flat_map(|it| it.pod_cidrs.iter().flatten());
        all.extend(
            ranges.filter_map(|it| {
                Some((ip::range(it)?, node.creation_timestamp(), node.name_any()))
            }),
        );
    }
    all.sort();
    let (mut found, mut outer) = (Vec::new(), 0);
    for (at, (range, _, name)) in all.iter().enumerate().skip(1) {
        let (wider, _, other) = &all[outer];
        if ip::overlap(*wider, *range) {
            let message = format!("the pod ranges of nodes {other} and {name} overlap in {range}");
            let remedy = format!("drain and delete node {name}, then restart kijabi there");
            found.push(Problem::new(Kind::Network, Severity::Error, message, remedy).on(name));
        } else {
            outer = at;
        }
    }
    found
}

/// Reports a component that has no leader, although it may be running everywhere.
pub(super) fn of_lease(role: &str, lease: Lease) -> Option<Problem> {
    let age = kijabi_client::time::now().as_second() - lease.spec?.renew_time?.0.as_second();
    let message = format!("no {role} has renewed its Lease for {age} s");
    let remedy = format!("see `kubectl -n kube-system describe lease {role}`, and the log");
    (age > LEASE_AGE_MAX_SECONDS).then(|| Problem::new(Kind::Role, Critical, message, remedy))
}

/// For an error of a connection, which arrives as text.
fn remedy_for(error: &str) -> &'static str {
    let has = |words: &[&str]| words.iter().any(|word| error.contains(word));
    if has(&["not valid yet", "certificate expired", "CertificateExpired"]) {
        "compare the clocks of both machines"
    } else if has(&["UnknownIssuer", "UnknownCA", "BadSignature"]) {
        "a machine that has missed a CA rotation needs `kijabi reset` and `kijabi join`"
    } else {
        "check that machine, and that the port is open"
    }
}

fn of_quorum(store: &Survey) -> Option<Problem> {
    let (up, all) = store.voters();
    let state = match all {
        0 => "no store member answers".to_owned(),
        _ => format!("the store has no quorum: {up} of {all} members answer"),
    };
    let place = store.most_advanced().filter(|_| up > 1);
    let place = place.map(|best| format!(" on {}, with kijabi stopped on the others", best.name));
    (!store.has_quorum).then(|| {
        // Those that run may have a quorum, or be about to.
        let remedy = if !store.unidentified.is_empty() || up > all / 2 {
            "check that they reach each other's peer ports".to_owned()
        } else {
            format!(
                "start the missing machines, or if they are lost for good: kijabi recover{}",
                place.unwrap_or_default()
            )
        };
        Problem::new(Kind::Quorum, Critical, state, remedy)
    })
}

fn of_member(member: &Member, has_quorum: bool, settings: Option<&Settings>) -> Option<Problem> {
    let name = if member.name.is_empty() { &member.id } else { &member.name };
    let problem = |severity, state: &str, remedy: &str| {
        Some(
            Problem::new(Kind::Store, severity, format!("store member {name} {state}"), remedy)
                .on(name),
        )
    };
    let own = settings.filter(|own| own.node_name == member.name);
    if let Some((own, plane)) = own.and_then(|own| Some((own, own.control_plane.as_ref()?))) {
        let url = format!("https://{}", SocketAddr::new(own.node_ip, plane.store_peer_port));
        if !member.peer_urls.contains(&url) {
            let message = "the store knows this machine by another address";
            let remedy = format!(
                "on a machine that has a quorum: kijabi store member update {} --peer-urls {url}",
                member.id
            );
            return Some(Problem::new(Kind::Store, Critical, message, remedy).on(name));
        }
    }
    let Some(status) = &member.status else {
        if member.runs() {
            return problem(
                Critical,
                "runs, but does not serve clients yet",
                "see its log, and open its client port",
            );
        }
        let remove = format!("if its machine is lost for good: kijabi remove {name}");
        return problem(
            Critical,
            "does not answer",
            if has_quorum && own.is_none() { &remove } else { "start it" },
        );
    };
    let is_full =
        status.quota_bytes > 0 && status.size_bytes / FULL_PERCENT >= status.quota_bytes / 100;
    let alarms = format!("reports the alarm {}", status.alarms.join(", "));
    let raise = "raise quota-backend-bytes under store-args in machine.yaml";
    if status.alarms.iter().any(|alarm| alarm == "NOSPACE") {
        let remedy = format!(
            "delete objects or free its disk, and it ends by itself; or {raise}, restart, and `etcdctl alarm disarm`"
        );
        problem(Critical, &alarms, &remedy)
    } else if !status.alarms.is_empty() {
        problem(Critical, &alarms, "see its log")
    } else if let Some(at) = member.closed_port {
        let state = format!(
            "runs, but this machine cannot connect to {at}, so the quorum may not survive the loss of another machine"
        );
        problem(
            Critical,
            &state,
            &format!("open TCP port {} between all control plane machines", at.port()),
        )
    } else if status.lag > LAG_MAX {
        problem(
            Critical,
            &format!("is {} entries behind", status.lag),
            "wait, or check its disk and network",
        )
    } else if is_full {
        problem(
            Warning,
            &format!("has filled over {FULL_PERCENT}% of its quota"),
            &format!("delete objects, or {raise}"),
        )
    } else {
        None
    }
}

pub(super) fn of_certificates(report: &Report, all: &[expiry::Certificate]) -> Vec<Problem> {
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
        let problem =
            report.own(Kind::Certificate, format!("{} {state}", it.path.display()), remedy);
        if it.not_after < now { problem } else { Problem { severity: Warning, ..problem } }
    };
    ending.map(line).collect()
}

#[cfg(test)]
mod tests {
    use kijabi_lifecycle::cluster::survey::Status;

    use super::*;

    #[test]
    fn every_node_within_the_pod_range_of_another_is_reported() {
        let nodes = [
            ("a", ["10.0.3.0/24", "fd00:1::/64"]),
            ("b", ["10.0.0.0/22", "fd00:2::/64"]),
            ("c", ["10.0.1.0/24", "fd00:3::/64"]),
            ("d", ["10.0.4.0/24", "fd00:4::/64"]),
            ("e", ["10.0.5.0/24", "fd00:4::/64"]),
        ]
        .map(|(name, ranges)| {
            let node =
                serde_json::json!({"metadata": {"name": name}, "spec": {"podCIDRs": ranges}});
            serde_json::from_value(node).unwrap()
        });
        let blamed: Vec<_> =
            of_pod_ranges(&nodes).into_iter().filter_map(|it| it.machine).collect();
        assert_eq!(blamed, ["c", "a", "e"]);
    }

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
            let found = of_member(&member, true, None).map(|it| it.to_string());
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(
                found.unwrap_or_default().contains(expected.unwrap_or_default()),
                "{expected:?}"
            );
        }
    }
}
