//! Detects on a worker that a restore has removed its Node, or brought back an outdated one.
//!
//! Like the kubelet, the agent registers only at startup, so that `kubectl delete node` sticks.

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, NodeAddress};
use kube::api::ListParams;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client};

/// The Node fields that are compared.
struct Seen {
    version: Option<i64>,
    created_micros: i64,
    identity: (Option<String>, Option<Vec<NodeAddress>>),
}

impl From<Node> for Seen {
    fn from(Node { metadata, status, .. }: Node) -> Self {
        Self {
            version: metadata.resource_version.and_then(|it| it.parse().ok()),
            created_micros: metadata.creation_timestamp.map_or(0, |it| it.0.as_microsecond()),
            identity: (metadata.uid, status.and_then(|it| it.addresses)),
        }
    }
}

/// Resolves when the agent has to register again. A restore ends all watches, so it shows as a
/// difference between the last event and the list that follows.
pub(super) async fn node_is_lost(client: &Client, name: &str) {
    let (nodes, own) = (Api::<Node>::all(client.clone()), format!("metadata.name={name}"));
    let only = Config::default().fields(&own);
    let mut events = kijabi_client::watch::events("own-node", nodes.clone(), only);
    let (mut known, mut listed) = (None::<Seen>, None::<Seen>);
    while let Some(event) = events.next().await {
        match event {
            Event::Apply(node) => known = node.ok().map(Seen::from),
            Event::Delete(_) => known = None,
            Event::Init => listed = None,
            Event::InitApply(node) => listed = node.ok().map(Seen::from),
            Event::InitDone => {
                let is_lost = match (&known, &listed) {
                    (Some(old), Some(new)) => {
                        new.version < old.version && new.identity != old.identity
                    }
                    // A restore raises the revision to the time in microseconds.
                    (Some(old), None) => revision(&nodes, &own).await > Some(old.created_micros),
                    (None, _) => false,
                };
                if is_lost {
                    return tracing::info!("the cluster was restored without this node's state");
                }
                known = listed.take();
            }
        }
    }
    std::future::pending::<()>().await;
}

async fn revision(nodes: &Api<Node>, fields: &str) -> Option<i64> {
    let list = async || Ok(nodes.list(&ListParams::default().fields(fields)).await?);
    kijabi_lifecycle::machine::api::until_done(list)
        .await
        .ok()?
        .metadata
        .resource_version?
        .parse()
        .ok()
}
