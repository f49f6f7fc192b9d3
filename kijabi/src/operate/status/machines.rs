//! Collects the machines' reports. Each node probes the control plane and a fixed number of other
//! nodes, and only the control plane probes all, so the cost is linear in the number of nodes.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kijabi_agent::components::AGENT_LABEL;
use kijabi_lifecycle::cluster::report::{self, Report};
use kijabi_lifecycle::machine::reachability::{self, Port, Target};
use kijabi_lifecycle::machine::settings::Settings;
use kube::ResourceExt as _;
use serde::Serialize;

/// How many neighbours, in name order, a node probes over the pod network.
const NEIGHBOURS: usize = 8;
const ASKED_AT_ONCE: usize = 128;
const ASKING_MAX: Duration = Duration::from_secs(60);

/// A machine whose Node is ready.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reporter {
    pub(super) name: String,
    pub(super) control_plane: bool,
    /// `None` without an error means that its agent runs alone.
    pub(super) report: Option<Report>,
    pub(super) error: Option<String>,
}

impl Reporter {
    /// Whether its probe of that port failed.
    pub(super) fn misses(&self, machine: &str, port: Port) -> bool {
        let mut paths = self.report.iter().flat_map(|it| &it.paths);
        paths.any(|it| it.round_trip_ms.is_none() && it.to.port == port && it.to.machine == machine)
    }
}

fn running(nodes: &[Node]) -> Vec<&Node> {
    let is_asked = |it: &&Node| {
        reachability::is_up(it)
            && it.labels().contains_key(AGENT_LABEL)
            && Target::agent(it).is_some()
    };
    nodes.iter().filter(is_asked).collect()
}

/// On a control plane machine. `shared` are the control plane's ports.
pub(super) async fn ask_all(data: &Path, nodes: &[Node], shared: &[Target]) -> Vec<Reporter> {
    let nodes = running(nodes);
    let silent = |it: &&Node| Reporter {
        name: it.name_any(),
        control_plane: reachability::is_master(it),
        report: None,
        error: Some("timed out".to_owned()),
    };
    let mut all: Vec<_> = nodes.iter().map(silent).collect();
    let mut order: Vec<_> = (0..all.len()).collect();
    order.sort_by_key(|at| !all[*at].control_plane);
    let ask =
        async |at: usize| (at, report::ask(data, nodes[at], &targets(&nodes, at, shared)).await);
    let answers = futures::stream::iter(order).map(ask).buffer_unordered(ASKED_AT_ONCE);
    for (at, answer) in answers.take_until(tokio::time::sleep(ASKING_MAX)).collect::<Vec<_>>().await
    {
        all[at].error = answer.as_ref().err().map(|error| error.root_cause().to_string());
        all[at].report = answer.ok().flatten();
    }
    all
}

/// A worker cannot fetch reports, so it only runs its own probes.
pub(super) async fn of_worker(data: &Path, nodes: &[Node], name: &str) -> Option<Reporter> {
    let nodes = running(nodes);
    let (own, count) = (nodes.iter().position(|it| it.name_any() == name)?, nodes.len());
    Target::pod_network(nodes[own])?;
    let near = (1..count).filter(|step| *step.min(&(count - step)) <= NEIGHBOURS);
    let targets = near.filter_map(|step| Target::pod_network(nodes[(own + step) % count]));
    let report = Report {
        paths: report::probe(targets.collect()).await,
        missing_interfaces: kijabi_lifecycle::machine::public::missing(data),
        ..Report::default()
    };
    Some(Reporter { name: name.to_owned(), report: Some(report), ..Reporter::default() })
}

/// The ports of the control plane machines that run.
pub(super) fn shared_targets(
    status: &super::Report,
    nodes: &[Node],
    settings: &Settings,
) -> Vec<Target> {
    let (Some(plane), mut all) = (&settings.control_plane, Vec::new()) else { return Vec::new() };
    for node in running(nodes).into_iter().filter(|it| reachability::is_master(it)) {
        let Some(own) = kijabi_lifecycle::machine::api::agent_of(node).map(|it| it.ip()) else {
            continue;
        };
        let machine = node.name_any();
        let mut members = status.store.iter().flat_map(|it| &it.members);
        let Some(peer) = members.find(|it| it.name == machine).and_then(|it| it.address()) else {
            continue;
        };
        let listed = status.api_servers.iter().map(|it| it.address).find(|it| it.ip() == own);
        let api = listed.unwrap_or(SocketAddr::new(own, plane.bind_port));
        let external =
            reachability::external_address(node).filter(|_| reachability::uses_wireguard(node));
        let api = std::iter::once(api).chain(external.map(|it| SocketAddr::new(it, api.port())));
        let mut add =
            |port, addresses| all.push(Target { machine: machine.clone(), port, addresses });
        add(Port::ApiServer, api.collect());
        add(Port::StorePeer, vec![peer]);
        add(Port::StoreClient, vec![SocketAddr::new(own, plane.store_client_port)]);
        if let Some(floating) =
            status.floating_address.as_ref().filter(|it| it.holder.as_ref() == Some(&machine))
        {
            add(Port::FloatingAddress, vec![floating.server.address]);
        }
    }
    all
}

/// The probe targets of `nodes[at]`. A reply proves both directions, so only one of each pair probes.
fn targets(nodes: &[&Node], at: usize, shared: &[Target]) -> Vec<Target> {
    let (is_master, count) = (reachability::is_master(nodes[at]), nodes.len());
    let mut all: Vec<_> =
        shared.iter().filter(|it| is_master || it.port == Port::ApiServer).cloned().collect();
    if Target::pod_network(nodes[at]).is_some() {
        let steps =
            (1..=NEIGHBOURS).filter(|step| step * 2 < count || (step * 2 == count && at < *step));
        all.extend(steps.filter_map(|step| Target::pod_network(nodes[(at + step) % count])));
    }
    if is_master {
        all.extend(nodes.iter().filter_map(|it| Target::agent(it)));
    }
    let own = nodes[at].name_any();
    all.retain(|it| it.machine != own);
    all
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;

    #[test]
    fn small_clusters_try_every_pair_once_and_large_ones_a_fixed_number_for_each_node() {
        let node = |number: usize| -> Node {
            serde_json::from_value(json!({
                "metadata": {"name": number.to_string(), "annotations": {"kijabi.io/pod-network": "vxlan"}},
                "spec": {"podCIDR": "172.16.0.0/24"},
                "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                    "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}},
            }))
            .unwrap()
        };
        for (count, expected) in [(1, 0), (2, 1), (4, 6), (17, 136), (1_000, 8_000)] {
            let nodes: Vec<_> = (0..count).map(node).collect();
            let (nodes, mut pairs) = (Vec::from_iter(&nodes), BTreeSet::new());
            for at in 0..count {
                for target in targets(&nodes, at, &[]) {
                    assert!(pairs.insert(BTreeSet::from([at.to_string(), target.machine])));
                }
            }
            assert_eq!(pairs.len(), expected, "{count} nodes");
        }
    }
}
