//! Derives problems from the machines' reports: failed roles, unreachable ports and differing settings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kijabi_lifecycle::cluster::report::{NAMES, Reported};
use kijabi_lifecycle::machine::reachability::{self, Port, Target};
use kijabi_lifecycle::machine::{api, store_args};

use super::machines::Reporter;
use super::problem::{Kind, Problem, Severity, listed};

pub(super) fn of_roles(machines: &[Reporter], nodes: &[Node]) -> Vec<Problem> {
    let mut found = Vec::new();
    for Reporter { name, control_plane, report, error } in machines {
        let mut add = |kind, message: String, remedy: &str| {
            let message = message.replace(char::is_control, " ");
            found.push(
                Problem::new(kind, Severity::of_outage(*control_plane), message, remedy).on(name),
            );
        };
        if let Some(why) = error {
            let port = named(nodes, name).and_then(api::agent_of).map_or(0, |it| it.port());
            let remedy = format!(
                "see `kijabi status` there, and open its TCP port {port} to the control plane; across NAT, only WireGuard works"
            );
            add(Kind::Node, format!("the agent on {name} gives no report: {why}"), &remedy);
        }
        for (role, cause) in report.iter().flat_map(|it| &it.roles) {
            if let Some(cause) = cause {
                add(
                    Kind::Role,
                    format!("{role} fails on {name}: {cause}"),
                    "correct that, and it restarts within 30 s",
                );
            }
        }
    }
    found
}

/// Public interfaces that do not exist, so that nothing is closed.
pub(super) fn of_interfaces(machines: &[Reporter]) -> Vec<Problem> {
    let problem = |Reporter { name, report, .. }: &Reporter| {
        let missing = report.as_ref()?.missing_interfaces.first()?;
        let message =
            format!("{name} has no interface {missing:?}, so its ports may be open to the public");
        let remedy = "correct the file public-interfaces in its data directory, and restart kijabi";
        Some(Problem::new(Kind::Network, Severity::Warning, message, remedy).on(name))
    };
    machines.iter().filter_map(problem).collect()
}

pub(super) fn of_archives(machines: &[Reporter]) -> Vec<Problem> {
    let problem = |Reporter { name, report, .. }: &Reporter| {
        let why = report.as_ref()?.archive.as_ref()?.replace(char::is_control, " ");
        let (message, remedy) = (
            format!("the archive fails on {name}: {why}"),
            "check archive-dir in `kijabi settings`",
        );
        Some(Problem::new(Kind::Backup, Severity::Warning, message, remedy).on(name))
    };
    machines.iter().filter(|it| it.control_plane).filter_map(problem).collect()
}

fn named<'a>(nodes: &'a [Node], name: &str) -> Option<&'a Node> {
    nodes.iter().find(|it| it.metadata.name.as_deref() == Some(name))
}

/// One problem per unreachable port, except on machines already known to give no report.
pub(super) fn of_paths(machines: &[Reporter], nodes: &[Node]) -> Vec<Problem> {
    let mut closed = BTreeMap::<(&str, Port), (&Target, Vec<&Reporter>)>::new();
    for from in machines {
        for to in from
            .report
            .iter()
            .flat_map(|it| &it.paths)
            .filter(|it| it.round_trip_ms.is_none())
            .map(|it| &it.to)
        {
            closed.entry((&to.machine, to.port)).or_insert((to, Vec::new())).1.push(from);
        }
    }
    let silent: BTreeSet<_> =
        machines.iter().filter(|it| it.error.is_some()).map(|it| &it.name).collect();
    let closed = closed.into_values().filter(|(to, _)| !silent.contains(&to.machine));
    closed.filter_map(|(to, from)| of_path(&from, to, named(nodes, &to.machine)?)).collect()
}

fn of_path(from: &[&Reporter], to: &Target, node: &Node) -> Option<Problem> {
    let (name, at) = (&to.machine, to.addresses.first()?);
    let names = listed(&from.iter().map(|it| it.name.as_str()).collect::<Vec<_>>());
    let closed = |what: &str| {
        (
            format!("{names} cannot connect to {at}, {what} {name}"),
            format!("open TCP port {} between them", at.port()),
        )
    };
    let (message, remedy) = match to.port {
        Port::StorePeer => closed("the store's peer port on"),
        Port::StoreClient => closed("the store's client port on"),
        Port::ApiServer => closed("the API server on"),
        Port::FloatingAddress => closed("the floating address, which stays on"),
        Port::Agent => closed("which serves logs and exec on"),
        Port::PodNetwork => (
            format!("the pod network does not work between {name} and {names}"),
            format!("{}; the probe goes to {at}", reachability::pod_network_remedy(node)),
        ),
    };
    let is_master = reachability::is_master(node);
    let machine = match from {
        [only] if is_master && !only.control_plane => &only.name,
        _ => name,
    };
    let severity = Severity::of_outage(is_master && from.iter().any(|it| it.control_plane));
    Some(Problem::new(Kind::Network, severity, message, remedy).on(machine))
}

/// Control plane machines that are too far apart for a store with these flags.
pub(super) fn of_distance(machines: &[Reporter], flags: &[String]) -> Option<Problem> {
    let paths = machines
        .iter()
        .flat_map(|from| from.report.iter().flat_map(|it| &it.paths).map(move |it| (from, it)));
    let (from, path) =
        paths.filter(|it| it.1.to.port == Port::StorePeer).max_by_key(|it| it.1.round_trip_ms)?;
    let (to, time) = (&path.to.machine, path.round_trip_ms?);
    let remedy = store_args::for_round_trip(flags, Duration::from_millis(time))?;
    let message = format!(
        "the round trip of {time} ms between {} and {to} is too long for the store",
        from.name
    );
    Some(Problem::new(Kind::Network, Severity::Warning, message, remedy))
}

/// One problem for each setting in which the control plane machines differ.
pub(super) fn of_settings(machines: &[Reporter], nodes: &[Node]) -> Vec<Problem> {
    let masters = machines.iter().filter(|it| it.control_plane);
    let reports = masters.filter_map(|it| Some((&*it.name, it.report.as_ref()?)));
    let mut masters = Vec::<(&str, Reported)>::new();
    for (name, report) in reports {
        let names = report.in_force.iter().flatten();
        let disabled = names.filter_map(|it| it.0.strip_prefix("disable")?.get(1..));
        let disabled = disabled.map(|it| it.replace("traefik", "ingress")).collect();
        let mut values = report.settings.clone();
        values.insert("disable".to_owned(), disabled);
        masters.push((name, values));
    }
    let keys: BTreeSet<&String> = masters.iter().flat_map(|it| it.1.keys()).collect();
    let differs = |key: &String| {
        let mut holders = BTreeMap::<Vec<&str>, Vec<&str>>::new();
        for (name, values) in &masters {
            let value = values.get(key).into_iter().flatten().map(String::as_str);
            let value =
                value.filter(|it| key != NAMES || !nodes.iter().any(|node| is_own_name(node, it)));
            holders.entry(value.collect()).or_default().push(name);
        }
        let odd = holders.values().min_by_key(|it| it.len()).filter(|_| holders.len() > 1)?[0];
        let each = holders.iter().map(|(value, names)| {
            let value = if value.is_empty() { "none".to_owned() } else { value.join(",") };
            format!("{value} on {}", names.join(" and "))
        });
        let message = format!(
            "the control plane machines differ in {key}: {}",
            each.collect::<Vec<_>>().join(", ")
        );
        let remedy =
            "see `kijabi settings` there; `kijabi settings set` or `unset` makes them the same";
        let problem = Problem::new(Kind::Settings, Severity::Warning, message, remedy).on(odd);
        Some(Problem { setting: Some(key.clone()), ..problem })
    };
    keys.into_iter().filter_map(differs).collect()
}

/// Whether a SAN refers only to this machine, so that the others do not need it.
pub(super) fn is_own_name(node: &Node, name: &str) -> bool {
    let mut addresses = node.status.iter().flat_map(|it| it.addresses.iter().flatten());
    reachability::is_master(node) && addresses.any(|it| it.address == name)
}
