//! Reaches API servers behind 1:1 NAT. The `kubernetes` Service lists their private addresses; a
//! worker that does not find its cluster there uses their Nodes' `ExternalIP`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::Node;
use kijabi_common::clock::{self, Instant};
use kijabi_model::well_known::CONTROL_PLANE;
use kijabi_network::nodes::EXTERNAL_SERVERS;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{api, reachability};

/// How much later the private address may answer and still be preferred.
const HEAD_START: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// Successive versions of the API server list.
pub(super) type Lists = BoxStream<'static, Vec<SocketAddr>>;

/// The private and the external address of a control plane machine. No node can give itself that label.
pub fn mapping(node: &Node) -> Option<(IpAddr, IpAddr)> {
    reachability::is_master(node)
        .then_some((api::agent_of(node)?.ip(), reachability::external_address(node)?))
}

/// Where an API server with these CAs answers.
pub async fn locate(
    listed: SocketAddr,
    external: Option<IpAddr>,
    ca_pem: &str,
) -> Option<SocketAddr> {
    let outside = async {
        let at = SocketAddr::new(external?, listed.port());
        sleep(HEAD_START).await;
        api::readiness(at, ca_pem).await.map(|_| at)
    };
    tokio::select! {
        Some(_) = api::readiness(listed, ca_pem) => Some(listed),
        Some(at) = outside => Some(at),
        else => None,
    }
}

struct Translator {
    nodes: Api<Node>,
    node: String,
    ca_pem: String,
    listed: Vec<SocketAddr>,
    mappings: BTreeMap<IpAddr, IpAddr>,
    in_use: Vec<SocketAddr>,
    published: Option<String>,
    due: Instant,
}

/// Translates the lists to the addresses that the worker `node` can reach. `in_use` is its current
/// list.
pub(super) fn translated(
    lists: Lists,
    client: Client,
    node: String,
    ca_pem: String,
    in_use: Vec<SocketAddr>,
) -> Lists {
    let nodes = Api::<Node>::all(client);
    let masters = kijabi_client::watch::events(
        "external-addresses",
        nodes.clone(),
        Config::default().labels(CONTROL_PLANE),
    );
    let (listed, mappings) = Default::default();
    let state = Translator {
        nodes,
        node,
        ca_pem,
        listed,
        mappings,
        in_use,
        published: None,
        due: clock::now(),
    };
    let next = futures::stream::unfold(
        (state, lists, masters, false),
        |(mut it, mut lists, mut masters, mut is_synced)| async move {
            loop {
                let is_due = tokio::select! {
                    listed = lists.next() => {
                        it.listed = listed?;
                        true
                    }
                    event = masters.next() => match event? {
                        Event::InitApply(Ok(node)) | Event::Apply(Ok(node)) => it.note(&node),
                        Event::InitDone => !std::mem::replace(&mut is_synced, true),
                        _ => false,
                    },
                    () = tokio::time::sleep_until(it.due), if !it.mappings.is_empty() => {
                        it.due = clock::now() + CHECK_INTERVAL;
                        // An outdated list must not replace a server that was found otherwise.
                        let before = it.in_use.clone();
                        is_synced && !it.listed.is_empty() && it.translate().await != before
                    }
                };
                if is_due && is_synced && !it.listed.is_empty() {
                    return Some((it.translate().await, (it, lists, masters, is_synced)));
                }
            }
        },
    );
    next.boxed()
}

impl Translator {
    /// Returns whether anything changed.
    fn note(&mut self, node: &Node) -> bool {
        match mapping(node) {
            Some((private, external)) => self.mappings.insert(private, external) != Some(external),
            None => api::agent_of(node).is_some_and(|it| self.mappings.remove(&it.ip()).is_some()),
        }
    }

    async fn translate(&mut self) -> Vec<SocketAddr> {
        let this = &*self;
        let one = |listed: SocketAddr| async move {
            let Some(&external) = this.mappings.get(&listed.ip()) else { return Ok(listed) };
            let before = this.in_use.iter().copied().find(|it| it.ip() == external);
            locate(listed, Some(external), &this.ca_pem).await.ok_or(before.unwrap_or(listed))
        };
        let found = join_all(self.listed.clone().into_iter().map(one)).await;
        self.in_use = found.iter().map(|it| it.unwrap_or_else(|silent| silent)).collect();
        let is_settled =
            (self.mappings.is_empty() || self.publish().await) && found.iter().all(Result::is_ok);
        self.due = clock::now() + if is_settled { CHECK_INTERVAL } else { RETRY_AFTER };
        self.in_use.clone()
    }

    /// Publishes the mapping on the Node, for the service proxy and the tunnel.
    async fn publish(&mut self) -> bool {
        let external = self.in_use.iter().filter(|it| !self.listed.contains(it));
        let text = external.map(|it| it.ip().to_string()).collect::<Vec<_>>().join(",");
        if self.published.as_ref() != Some(&text) {
            let value = Some(&text).filter(|it| !it.is_empty());
            let patch =
                Patch::Merge(json!({"metadata": {"annotations": {EXTERNAL_SERVERS: value}}}));
            let params = PatchParams::default();
            let written =
                timeout(RETRY_AFTER, self.nodes.patch_metadata(&self.node, &params, &patch)).await;
            self.published = matches!(written, Ok(Ok(_))).then_some(text);
        }
        self.published.is_some()
    }
}
