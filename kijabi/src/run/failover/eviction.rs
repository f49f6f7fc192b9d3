//! `--evict-stateless-after`: deletes the pods of a suspected node that may safely run twice.

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Toleration};
use kijabi_model::well_known::UNREACHABLE;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use crate::cli::machine::{EVICTION_DELAY_MIN, eviction_delay};

const MAP: &str = "kijabi-failover";
const KEY: &str = "evictStatelessAfter";
/// The value that the DefaultTolerationSeconds admission plugin sets.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;

fn maps(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), "kube-system")
}

/// Sets the delay for the whole cluster.
pub(crate) async fn set_delay(client: &Client, delay: Duration) -> anyhow::Result<()> {
    let data = json!({KEY: format!("{}s", delay.as_secs())});
    let map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": MAP}, "data": data});
    let map = Patch::Apply(map);
    let written = maps(client).patch(MAP, &PatchParams::apply("kijabi").force(), &map).await;
    written.map(drop).with_context(|| format!("cannot write {MAP}"))
}

/// Returns whether nothing is left to do for a node that has been silent for so long.
pub(super) async fn evict_if_due(
    client: &Client,
    node: &str,
    silence: Duration,
) -> anyhow::Result<bool> {
    if silence < EVICTION_DELAY_MIN {
        return Ok(false);
    }
    let delay = maps(client).get_opt(MAP).await?.and_then(|map| map.data?.remove(KEY));
    let Some(delay) = delay else { return Ok(true) };
    if silence < eviction_delay(&delay).map_err(|why| anyhow!("{KEY} in {MAP}: {why}"))? {
        return Ok(false);
    }
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let mut outcome = Ok(true);
    for pod in Api::<Pod>::all(client.clone()).list(&on_node).await? {
        if pod.metadata.deletion_timestamp.is_some() || !may_run_twice(&pod) {
            continue;
        }
        let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
        let same = DeleteParams::default()
            .preconditions(Preconditions { uid: pod.uid(), resource_version: None });
        match Api::<Pod>::namespaced(client.clone(), &namespace).delete(&name, &same).await {
            Ok(_) => tracing::info!(node, namespace, pod = name, "evicted from a suspected node"),
            Err(error) => outcome = Err(error.into()),
        }
    }
    outcome
}

/// Whether it is a replica without claims, node-local files or a custom toleration time.
fn may_run_twice(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let owner = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    let stays = |it: &Toleration| {
        matches!(it.key.as_deref(), None | Some("" | UNREACHABLE))
            && matches!(it.effect.as_deref(), None | Some("" | "NoExecute"))
            && it.toleration_seconds != Some(DEFAULT_TOLERATION_SECONDS)
    };
    owner.is_some_and(|owner| matches!(&*owner.kind, "ReplicaSet" | "ReplicationController"))
        && !spec.tolerations.iter().flatten().any(stays)
        && spec.resource_claims.as_ref().is_none_or(Vec::is_empty)
        && spec.volumes.iter().flatten().all(|it| {
            it.config_map.is_some()
                || it.secret.is_some()
                || it.projected.is_some()
                || it.downward_api.is_some()
                || it.empty_dir.is_some()
                || it.image.is_some()
        })
}
