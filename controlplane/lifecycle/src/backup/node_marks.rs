//! Preserves a Node's user-set labels, annotations, taints and cordon when the Node is recreated.
//!
//! They are kept in a ConfigMap. The new Node is created with them before its agent starts, so that
//! no pod is scheduled before a taint is back.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{ConfigMap, Node, NodeSpec};
use kijabi_client::errors::ignore_not_found;
use kijabi_common::clock;
use kijabi_common::terminal::say;
use kijabi_model::well_known::CONTROL_PLANE;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use crate::machine::api::{CLUSTER_POLL, VERIFY_TIMEOUT};
use crate::machine::identity::NodeIdentity;
use crate::machine::settings::Settings;

/// How long the start of the agent may be held up.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(20);
/// Annotations that an agent sets only when it creates the Node itself.
const REGISTERED: [(&str, &str); 2] = [
    ("node.alpha.kubernetes.io/ttl", "0"),
    ("volumes.kubernetes.io/controller-managed-attach-detach", "true"),
];
/// Prefixes of the keys that Kijabi, kubeadm and k3s set automatically.
const AUTOMATIC: &str = "kubernetes.io/hostname kubernetes.io/os kubernetes.io/arch \
    beta.kubernetes.io/os beta.kubernetes.io/arch \
    kijabi.io/ kijabi/ node.alpha.kubernetes.io/ volumes.kubernetes.io/ \
    csi.volume.kubernetes.io/ alpha.kubernetes.io/ kubeadm.alpha.kubernetes.io/ \
    node.cloudprovider.kubernetes.io/ k3s.io/ etcd.k3s.cattle.io/ flannel.alpha.coreos.com/";
/// The taints that describe the old machine's state.
const STATES: &str = "disk-pressure memory-pressure network-unavailable not-ready out-of-service \
    pid-pressure unreachable unschedulable";

fn is_given(key: &str) -> bool {
    !AUTOMATIC.split(' ').any(|prefix| key.starts_with(prefix))
}

pub fn is_given_taint(key: &str) -> bool {
    let state = key.strip_prefix("node.kubernetes.io/");
    is_given(key) && !STATES.split(' ').any(|it| state == Some(it))
}

/// The Node reduced to its name and user-set fields.
pub fn marks(node: &Node) -> Node {
    let given = |all: &BTreeMap<String, String>| {
        let mut all = all.clone();
        all.retain(|key, value| is_given(key) && (key != CONTROL_PLANE || !value.is_empty()));
        all
    };
    let NodeSpec { taints, unschedulable, .. } = node.spec.clone().unwrap_or_default();
    let taints = Some(taints.into_iter().flatten().filter(|it| is_given_taint(&it.key)).collect());
    let mut marks = Node {
        spec: Some(NodeSpec { taints, unschedulable, ..NodeSpec::default() }),
        ..Node::default()
    };
    marks.metadata.name = Some(node.name_any());
    *marks.labels_mut() = given(node.labels());
    *marks.annotations_mut() = given(node.annotations());
    marks
}

fn record(client: &Client, node: &str) -> (Api<ConfigMap>, String) {
    (Api::namespaced(client.clone(), "kube-system"), format!("kijabi-node-{node}"))
}

/// Saves the user-set fields of a Node that is about to be deleted. A webhook that is down must not
/// stop a restore, so they are printed if saving fails.
pub(super) async fn save(client: &Client, node: &Node) {
    let (name, commands) = (node.name_any(), commands(node));
    if commands.is_empty() {
        return;
    }
    let (maps, record) = record(client, &name);
    let data = json!({"node": json!(marks(node)).to_string(), "commands": commands.join("\n")});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": record}, "data": data});
    match maps.patch(&record, &PatchParams::apply("kijabi").force(), &Patch::Apply(map)).await {
        Ok(_) => say(format_args!(
            "[restore] {name} gets its labels and taints back when it joins with --control-plane; \
             they are in the ConfigMap kube-system/{record}"
        )),
        Err(error) => {
            say(format_args!("[restore] cannot save the labels and taints of {name}: {error}"));
            for command in commands {
                say(format_args!("[restore] when {name} has joined again: {command}"));
            }
        }
    }
}

/// At a control plane machine's first start, creates its Node with the saved fields, if any.
pub async fn restore(admin: &Client, data: &Path, settings: &Settings) {
    if NodeIdentity::new(data).can_serve() {
        return;
    }
    let deadline = clock::now() + RESTORE_TIMEOUT;
    loop {
        let attempt = tokio::time::timeout(VERIFY_TIMEOUT, create_node(admin, settings)).await;
        match attempt.context("the API does not answer").and_then(|it| it) {
            Ok(()) => return,
            Err(_) if clock::now() < deadline => tokio::time::sleep(CLUSTER_POLL).await,
            Err(error) => {
                let (_, configmap) = record(admin, &settings.node_name);
                tracing::warn!(
                    configmap,
                    "cannot restore the Node's saved labels and taints: {error:#}"
                );
                return;
            }
        }
    }
}

async fn create_node(admin: &Client, settings: &Settings) -> anyhow::Result<()> {
    let (maps, record) = record(admin, &settings.node_name);
    let saved = maps.get_opt(&record).await?.and_then(|it| it.data?.remove("node"));
    let Some(saved) = saved else { return Ok(()) };
    let mut node = marks(&serde_json::from_str(&saved)?);
    node.metadata.name = Some(settings.node_name.clone());
    node.annotations_mut()
        .extend(REGISTERED.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let (own, taints) =
        (settings.taints()?, node.spec.get_or_insert_default().taints.get_or_insert_default());
    taints.retain(|old| !own.iter().any(|it| it.key == old.key && it.effect == old.effect));
    taints.extend(own);
    settings.cloud.register(&mut node, settings.node_ip);
    let nodes: Api<Node> = Api::all(admin.clone());
    match nodes.get_opt(&settings.node_name).await? {
        None => drop(nodes.create(&PostParams::default(), &node).await?),
        // The answer to an earlier attempt was lost.
        Some(found) if commands(&found) == commands(&node) => {}
        Some(_) => {
            tracing::warn!(
                configmap = record,
                "the Node exists, so its saved labels and taints are not applied"
            );
            return Ok(());
        }
    }
    Ok(ignore_not_found(maps.delete(&record, &DeleteParams::default()).await)?)
}

/// kubectl's commands for the labels, annotations, taints and cordon.
pub fn commands(node: &Node) -> Vec<String> {
    let node = marks(node);
    let [labels, annotations] = [node.labels(), node.annotations()].map(|all| {
        all.iter().map(|(key, value)| format!("{key}={}", quoted(value))).collect::<Vec<_>>()
    });
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let taints = taints
        .map(|it| format!("{}={}:{}", it.key, it.value.as_deref().unwrap_or_default(), it.effect));
    let name = node.name_any();
    let is_cordoned = node.spec.as_ref().is_some_and(|it| it.unschedulable == Some(true));
    [("label", labels), ("annotate", annotations), ("taint", taints.collect())]
        .into_iter()
        .filter(|(_, all)| !all.is_empty())
        .map(|(verb, all)| format!("kubectl {verb} --overwrite node {name} {}", all.join(" ")))
        .chain(is_cordoned.then(|| format!("kubectl cordon {name}")))
        .collect()
}

/// Quotes a value as a single-line bash word: an annotation may hold any text.
fn quoted(value: &str) -> String {
    if value.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_./:,".contains(&it)) {
        return value.to_owned();
    }
    // No quote is left inside, so that a shell without this notation runs nothing either.
    let parts = value.split('\'').map(|it| it.as_bytes().escape_ascii().to_string());
    format!("$'{}'", parts.collect::<Vec<_>>().join("\\047"))
}
