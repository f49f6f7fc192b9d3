//! Checks network connectivity between a joining machine and its cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kijabi_common::terminal::say;
use kijabi_credentials::BootstrapToken;
use kijabi_lifecycle::cluster::discovery::bootstrap_client;
use kijabi_lifecycle::cluster::report;
use kijabi_lifecycle::machine::reachability::{self, Port, Target};
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{address, api, nat, store_args};
use kijabi_network::Backend;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use tokio::time::timeout;

/// The name for `--ignore-preflight-errors`.
const CHECK: &str = "Network";
/// Nodes that are tried.
const NODES_MAX: usize = 32;
/// WireGuard may need a handshake at each address of a node.
const TUNNEL_ROUNDS: u32 = 4;

pub(super) struct Joining<'a> {
    pub(super) settings: &'a Settings,
    pub(super) ca_pem: &'a str,
    pub(super) token: BootstrapToken,
    pub(super) ignored: &'a [String],
}

fn warn(text: &str) {
    say(format_args!("\t[WARNING {CHECK}]: {text}"));
}

/// The address of the API server that answers `client`, which may go through a load balancer.
pub(super) async fn own_address(client: &Client) -> Option<SocketAddr> {
    let told = timeout(api::VERIFY_TIMEOUT, client.list_core_api_versions()).await.ok()?.ok()?;
    told.server_address_by_client_cidrs.first()?.server_address.parse().ok()
}

impl Joining<'_> {
    fn refuse(&self, why: &str) -> anyhow::Result<()> {
        let is_ignored =
            self.ignored.iter().any(|it| it == "all" || it.eq_ignore_ascii_case(CHECK));
        ensure!(
            is_ignored,
            "[ERROR {CHECK}]: {why}\n[preflight] `--ignore-preflight-errors={CHECK}` joins all the same"
        );
        warn(why);
        Ok(())
    }

    fn client(&self, server: SocketAddr) -> Option<Client> {
        bootstrap_client(&server.to_string(), self.ca_pem, &self.token).ok()
    }

    /// This machine's address as an API server sees it, if that reveals NAT.
    async fn seen_as(&self, server: SocketAddr) -> Option<IpAddr> {
        let request = http::Request::get("/kijabi/ca.crt").body(Vec::new().into()).ok()?;
        let answer =
            timeout(api::VERIFY_TIMEOUT, self.client(server)?.send(request)).await.ok()?.ok()?;
        let seen = answer.headers().get("x-kijabi-client-address")?.to_str().ok()?.parse().ok();
        seen.filter(|it| address::is_gone(*it))
    }

    /// For a control plane machine, before it becomes a member of the store. Behind NAT, none of the
    /// `listed` servers may answer, but the given one does.
    pub(super) async fn check_master(&self, listed: &[SocketAddr]) -> anyhow::Result<()> {
        let given = self.settings.api_servers.iter().filter(|it| !listed.contains(it));
        let found = join_all(given.chain(listed).map(|it| self.obstacle_to_store(*it))).await;
        found.iter().flatten().try_for_each(|why| self.refuse(why))
    }

    async fn obstacle_to_store(&self, server: SocketAddr) -> Option<String> {
        const DIRECT: &str =
            "control plane machines must reach each other at their own addresses, without NAT";
        let plane = self.settings.control_plane.as_ref()?;
        let server = own_address(&self.client(server)?).await?;
        for (port, number) in
            [(Port::StorePeer, plane.store_peer_port), (Port::StoreClient, plane.store_client_port)]
        {
            let at = SocketAddr::new(server.ip(), number);
            let Some(time) =
                (Target { machine: String::new(), port, addresses: vec![at] }).round_trip().await
            else {
                return Some(format!(
                    "this machine cannot connect to the store at {at}: open TCP port {number}; {DIRECT}"
                ));
            };
            if let Some(remedy) = store_args::for_round_trip(&plane.store_args, time) {
                let time = time.as_millis();
                return Some(format!(
                    "the round trip of {time} ms to {at} is too long for the store: join as a worker, or {remedy}, \
                     then upload the certificates again"
                ));
            }
        }
        Some(format!("{server} sees this machine as {}: {DIRECT}", self.seen_as(server).await?))
    }

    /// For a worker with the credentials of `node`. Returns the `listed` API servers as it reaches them.
    pub(super) async fn check_worker(
        &self,
        node: &Client,
        listed: &[SocketAddr],
    ) -> anyhow::Result<Vec<SocketAddr>> {
        let nodes = Api::<Node>::all(node.clone()).list(&ListParams::default().match_any()).await;
        let nodes = nodes.context("cannot list the Nodes")?.items;
        let external: BTreeMap<_, _> = nodes.iter().filter_map(nat::mapping).collect();
        let locate =
            |it: &SocketAddr| nat::locate(*it, external.get(&it.ip()).copied(), self.ca_pem);
        let located = join_all(listed.iter().map(locate)).await;
        let servers: Vec<_> =
            located.iter().zip(listed).map(|(at, listed)| at.unwrap_or(*listed)).collect();
        // Just after a recovery, only dead servers may be listed.
        let is_a_nodes =
            |at: &&SocketAddr| nodes.iter().filter_map(api::agent_of).any(|it| it.ip() == at.ip());
        let Some(&server) = located
            .iter()
            .flatten()
            .chain(self.settings.api_servers.iter().filter(is_a_nodes))
            .next()
        else {
            self.refuse(&format!(
                "this machine reaches no API server at its own address {listed:?}: open that port; behind \
                 1:1 NAT, the control plane needs --node-external-ip and --pod-network-backend wireguard"
            ))?;
            return Ok(servers);
        };
        for (_, silent) in located.iter().zip(listed).filter(|it| it.0.is_none()) {
            warn(&format!("the API server {silent} does not answer this machine"));
        }
        let seen = self.seen_as(server).await;
        let nat = match seen {
            Some(seen) => format!("this machine is behind NAT, and seen as {seen}"),
            None if servers != listed => "the control plane is behind NAT".to_owned(),
            None => return Ok(servers),
        };
        if self.settings.cni.is_some() || self.settings.container_runtime_endpoint.is_some() {
            warn(&format!(
                "{nat}: logs, exec and the Service kubernetes need routes between the nodes' own addresses"
            ));
        } else if let Some(why) = self.obstacle_across_nat(&nodes, seen).await {
            self.refuse(&format!("{nat}, {why}"))?;
        } else {
            say(format_args!("[network] {nat}"));
        }
        Ok(servers)
    }

    async fn obstacle_across_nat(&self, nodes: &[Node], seen: Option<IpAddr>) -> Option<String> {
        let Settings { node_name, node_ip, network, cloud, .. } = self.settings;
        let others = || nodes.iter().filter(|it| it.name_any() != *node_name);
        if network.backend != Backend::Wireguard || !others().any(reachability::uses_wireguard) {
            return Some(
                "which only a cluster with --pod-network-backend wireguard crosses".to_owned(),
            );
        }
        if let Some(twin) =
            others().find(|it| api::agent_of(it).is_some_and(|it| it.ip() == *node_ip))
        {
            return Some(format!(
                "and {} has the address {node_ip}, too: each node needs its own",
                twin.name_any()
            ));
        }
        if seen.is_none() || cloud.external_ip.is_some() || cloud.external_provider {
            return None;
        }
        // Nobody can begin a handshake with this machine, so it has to reach everybody.
        let hidden = others().filter(|it| {
            reachability::is_up(it)
                && !reachability::is_master(it)
                && reachability::external_address(it).is_none()
        });
        let direct = hidden
            .filter_map(Target::agent)
            .map(|it| Target { addresses: it.addresses[..1].to_vec(), ..it });
        let private =
            direct.filter(|it| matches!(it.addresses[0].ip(), IpAddr::V4(it) if it.is_private()));
        let tried = report::probe(private.take(NODES_MAX).collect()).await;
        let Target { machine, addresses, .. } =
            tried.into_iter().find(|it| it.round_trip_ms.is_none())?.to;
        Some(format!(
            "and does not reach {machine} at {}, so their pods could not reach each other: forward UDP \
             port 51820 to one of them, and name its public address with --node-external-ip",
            addresses[0]
        ))
    }
}

/// After a join: warns if the pod network leads to no control plane machine.
pub(super) async fn check_tunnel(nodes: &Api<Node>, settings: &Settings) {
    let masters = ListParams::default().labels(kijabi_model::well_known::CONTROL_PLANE);
    let Ok(masters) = nodes.list(&masters).await else { return };
    let targets: Vec<_> = masters.iter().filter_map(Target::pod_network).collect();
    if targets.is_empty() || settings.cni.is_some() || settings.container_runtime_endpoint.is_some()
    {
        return;
    }
    for _ in 0..TUNNEL_ROUNDS {
        let answers =
            targets.iter().map(|it| Box::pin(async { it.first_answer().await.ok_or(()) }));
        if futures::future::select_ok(answers).await.is_ok() {
            return;
        }
    }
    let remedy = reachability::pod_network_remedy(&masters.items[0]);
    warn(&format!(
        "the pod network does not work between this machine and the control plane: {remedy}"
    ));
}
