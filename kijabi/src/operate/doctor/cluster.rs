//! Checks that read the cluster's objects.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingWebhookConfiguration,
};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kijabi_common::ip::Dual;
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::servers::Servers;
use kijabi_lifecycle::machine::settings::Settings;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::netns::Netns;
use super::{host, verdict};

/// Nodes and pods that are looked at in a large cluster.
const NODES_MAX: u32 = 100;
const PODS_MAX: u32 = 500;
/// How long a node may take to answer through an API server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Nodes stamp their Leases with their own clocks, every 10 s.
const LEASE_AGE_SECONDS: std::ops::RangeInclusive<i64> = -2..=20;

pub(super) async fn ready_nodes(client: &Client) -> anyhow::Result<Vec<String>> {
    let some = ListParams::default().limit(NODES_MAX);
    let nodes = Api::<Node>::all(client.clone()).list(&some).await?;
    Ok(nodes.iter().filter(|node| api::ready(node).is_ok()).map(Node::name_any).collect())
}

/// Tries one pod of each other node: the doctor's own, or any that runs if it has none.
pub(super) async fn pod_network(
    client: &Client,
    (from, own): (&Netns, &str),
    mut pods: Vec<Pod>,
) -> anyhow::Result<String> {
    if pods.is_empty() {
        let some = ListParams::default().fields("status.phase=Running").limit(PODS_MAX);
        pods = Api::<Pod>::all(client.clone()).list(&some).await?.items;
    }
    let place = |pod: Pod| {
        let spec = pod.spec.filter(|spec| spec.host_network != Some(true))?;
        let all = pod.status?.pod_ips?.into_iter().filter_map(|it| it.ip.parse().ok());
        Some((spec.node_name.filter(|node| node != own)?, Dual::among(all)?))
    };
    let places: BTreeMap<String, Dual<std::net::IpAddr>> =
        pods.into_iter().filter_map(place).collect();
    let each = places.iter().flat_map(|(node, all)| all.iter().map(move |pod| (node, pod)));
    let tried = each.map(|(node, pod)| async move {
        Some(format!("pod {pod} on {node}: {:#}", host::reach(from, pod).await.err()?))
    });
    let failed = join_all(tried).await.into_iter().flatten();
    let well = match places.len() {
        0 => "not tried: no pod runs on another node".to_owned(),
        count => format!("full-size packets from {} reach pods on {count} other nodes", from.name),
    };
    verdict(&failed.collect::<Vec<_>>(), well)
}

/// The path of `kubectl logs` and `exec`, from each API server.
pub(super) async fn node_agents(
    client: &Client,
    data: &Path,
    settings: &Settings,
) -> anyhow::Result<String> {
    let nodes = ready_nodes(client).await?;
    let own = SocketAddr::new(settings.node_ip, settings.plane()?.bind_port);
    let servers = Servers::new(data, Some(own), &settings.node_name).known(&settings.api_servers);
    let failed =
        try_join_all(servers.iter().map(|server| unreached(data, *server, &nodes))).await?;
    verdict(&failed.concat(), format!("each API server reaches {} nodes", nodes.len()))
}

/// A line for each node that an API server does not reach.
async fn unreached(
    data: &Path,
    server: SocketAddr,
    nodes: &[String],
) -> anyhow::Result<Vec<String>> {
    let client = &api::client_via(data, server).await?;
    let failure = |path: String| async move {
        let answer = client.request_text(http::Request::get(path).body(Vec::new()).ok()?);
        match tokio::time::timeout(RESPONSE_TIMEOUT, answer).await {
            Ok(answer) => answer.err().map(|error| error.to_string()),
            Err(_) => Some("no answer in time".to_owned()),
        }
    };
    if let Some(why) = failure("/version".to_owned()).await {
        return Ok(vec![format!("cannot ask the API server {server}: {why}")]);
    }
    let asked = nodes.iter().map(|node| async move {
        let why = failure(format!("/api/v1/nodes/{node}/proxy/healthz")).await?;
        Some(format!(
            "logs and exec fail on {node}; is its port 10250 open to {}? {why}",
            server.ip()
        ))
    });
    Ok(join_all(asked).await.into_iter().flatten().collect())
}

pub(super) async fn clocks(client: &Client) -> anyhow::Result<String> {
    let nodes = ready_nodes(client).await?;
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-node-lease");
    let leases = leases.list(&ListParams::default()).await?;
    let now = kijabi_client::time::now().as_second();
    let off = leases.into_iter().filter_map(|lease| {
        let node = lease.metadata.name.filter(|name| nodes.contains(name))?;
        let age = now - lease.spec?.renew_time?.0.as_second();
        let how = if age < 0 { "ahead" } else { "behind, or the node has just gone silent" };
        let line = format!("the clock of {node} is about {} s {how}: see timedatectl", age.abs());
        (!LEASE_AGE_SECONDS.contains(&age)).then_some(line)
    });
    verdict(&off.collect::<Vec<_>>(), "no node is over 2 s ahead or 20 s behind".into())
}

/// Webhooks that refuse requests when they fail, and whose Service has no ready endpoint.
pub(super) async fn webhooks(client: &Client) -> anyhow::Result<String> {
    let (all, mut hooks) = (ListParams::default(), Vec::new());
    for set in Api::<ValidatingWebhookConfiguration>::all(client.clone()).list(&all).await? {
        let name = format!("validatingwebhookconfiguration {}", set.name_any());
        let of_set = set.webhooks.into_iter().flatten();
        hooks.extend(of_set.map(|it| (name.clone(), it.failure_policy, it.client_config.service)));
    }
    for set in Api::<MutatingWebhookConfiguration>::all(client.clone()).list(&all).await? {
        let name = format!("mutatingwebhookconfiguration {}", set.name_any());
        let of_set = set.webhooks.into_iter().flatten();
        hooks.extend(of_set.map(|it| (name.clone(), it.failure_policy, it.client_config.service)));
    }
    let (mut dead, mut count) = (Vec::new(), 0);
    for (name, policy, service) in hooks {
        let Some(service) = service.filter(|_| policy.as_deref() != Some("Ignore")) else {
            continue;
        };
        let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), &service.namespace);
        let own =
            ListParams::default().labels(&format!("kubernetes.io/service-name={}", service.name));
        let mut endpoints =
            slices.list(&own).await?.into_iter().filter_map(|it| it.endpoints).flatten();
        count += 1;
        if !endpoints.any(|it| it.conditions.and_then(|it| it.ready) != Some(false)) {
            dead.push(format!(
                "the Service {}/{} has no ready pod, so its webhook refuses requests: repair it, or \
                 kubectl delete {name}",
                service.namespace, service.name
            ));
        }
    }
    dead.dedup();
    verdict(&dead, format!("{count} fail-closed webhooks with a Service, all with ready pods"))
}

pub(super) async fn api_services(client: &Client) -> anyhow::Result<String> {
    let services = Api::<APIService>::all(client.clone()).list(&ListParams::default()).await?;
    let down = services.into_iter().filter_map(|service| {
        let name = service.name_any();
        let mut conditions = service.status?.conditions?.into_iter();
        let why = conditions.find(|it| it.type_ == "Available" && it.status != "True")?.message;
        Some(format!(
            "{name} is unavailable ({}), which blocks the deletion of namespaces: repair it, or \
             kubectl delete apiservice {name}",
            why.unwrap_or_default()
        ))
    });
    verdict(&down.collect::<Vec<_>>(), "all are available".into())
}
