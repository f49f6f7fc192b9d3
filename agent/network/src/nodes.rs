//! Publishes this node's network settings as Node annotations, for other nodes and the load
//! balancer controller, and counts the nodes that can run system pods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kijabi_client::Key;
use kijabi_model::well_known::{INGRESS_PORTS, RESERVED_PORTS, SERVICE_LB};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::{Notify, watch};

use crate::node_view::{BACKEND, WIREGUARD_KEY};
pub use crate::node_view::{EXTERNAL_SERVERS, pod_ranges};
use crate::services::Directory;
use crate::wireguard::PublicKey;
use crate::{Backend, ReservedPorts};

const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Keeps `count` at the number of Nodes with `label` that take the cluster's own pods, until dropped.
pub async fn count_open(directory: Directory, label: &'static str, count: watch::Sender<usize>) {
    let changed = Arc::new(Notify::new());
    let waking = changed.clone();
    directory.on_node_change(move || waking.notify_one());
    directory.nodes.wait_synced().await;
    loop {
        let now = directory.nodes.all().iter().filter(|it| it.is_open(label)).count();
        count.send_if_modified(|before| std::mem::replace(before, now) != now);
        changed.notified().await;
        // Nodes join in bursts, and the scheduler has to see them too.
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// What a node says about its network.
#[derive(Clone, Debug)]
pub struct Annotations {
    /// `None` with another pod network than the built-in one.
    pub backend: Option<Backend>,
    /// Whether LoadBalancer Services may get the node's address.
    pub servicelb: bool,
    /// The ports that they cannot have.
    pub reserved: ReservedPorts,
    /// The TCP ports on which the built-in ingress listens while there are Ingresses for it.
    pub ingress_ports: Vec<u16>,
}

impl Annotations {
    /// Keeps them on the Node until dropped, with its WireGuard key if it has one.
    pub async fn publish(
        self,
        key: Option<PublicKey>,
        node: String,
        client: kube::Client,
        directory: Directory,
    ) {
        let (mut wanted, wake) = (self.values(), Arc::new(Notify::new()));
        wanted.insert(WIREGUARD_KEY, key.map(|it| it.as_str().to_owned()));
        let waking = wake.clone();
        directory.on_node_change(move || waking.notify_one());
        let (api, key) = (kube::Api::<Node>::all(client), Key::new("", node.clone()));
        loop {
            let is_current = directory.nodes.get(&key).is_none_or(|own| {
                wanted.iter().all(|(name, value)| own.annotation(name) == value.as_deref())
            });
            let patch = Patch::Merge(json!({"metadata": {"annotations": wanted}}));
            if is_current {
                wake.notified().await;
            } else {
                if let Err(error) = api.patch(&node, &PatchParams::default(), &patch).await {
                    tracing::warn!(%error, "cannot annotate the Node with its network settings");
                }
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }

    fn values(&self) -> BTreeMap<&'static str, Option<String>> {
        let reserved = self.reserved.all().map(|(protocol, port)| format!("{port}/{protocol}"));
        let ingress = self.ingress_ports.iter().filter(|it| **it > 0).map(|it| format!("{it}/TCP"));
        let list = |ports: Vec<String>| (!ports.is_empty()).then(|| ports.join(","));
        BTreeMap::from([
            (BACKEND, self.backend.map(|it| it.name().to_owned())),
            (SERVICE_LB, Some(if self.servicelb { "enabled" } else { "disabled" }.to_owned())),
            (RESERVED_PORTS, list(reserved.collect())),
            (INGRESS_PORTS, list(ingress.collect())),
        ])
    }
}
