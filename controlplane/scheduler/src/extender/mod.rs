//! Scheduler extenders: HTTP services that filter and score nodes, review preemptions and bind.
//!
//! The cluster snapshot is not locked during a call. A cycle therefore has two passes: the first makes
//! a proposal, the extenders turn it into advice, and the second decides on the current snapshot.

mod client;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Pod};
use kijabi_client::{Cache, Key};
use serde_json::{Map, Value, json};

pub(crate) use self::client::Extender;
use crate::advice::{Advice, Victims};
use crate::errors::ExtenderError;
use crate::framework::SCORE_MAX;
use crate::pod::PodInfo;
use crate::state::Shared;
use crate::watch::Objects;
use crate::watched_pod::WatchedPod;

/// The highest score that an extender gives.
const PRIORITY_MAX: i64 = 10;

/// A field of a response. Go decodes names in any case, and extenders rely on it.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    entries(object)
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map_or(&Value::Null, |(_, value)| value)
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Lets the extenders amend `advice`. Fails if one that is not `ignorable` fails.
pub(crate) async fn consult(
    extenders: &[&Extender],
    pod: &Pod,
    mut advice: Advice,
    objects: &Objects,
    shared: &Shared,
) -> Result<Advice, ExtenderError> {
    for extender in extenders {
        let outcome = if advice.victims.is_empty() {
            extender.filter(pod, &mut advice, &objects.nodes).await
        } else {
            extender.preempt(pod, &mut advice, &objects.pods, shared).await
        };
        match outcome {
            Err(error) if extender.spec.ignorable => {
                tracing::info!(error = error.to_string(), "skipping an ignorable extender");
            }
            outcome => outcome?,
        }
    }
    for extender in extenders {
        if let Err(error) = extender.prioritize(pod, &mut advice, &objects.nodes).await {
            tracing::info!(error = error.to_string(), "scoring without an extender");
        }
    }
    Ok(advice)
}

impl Extender {
    fn arguments(&self, pod: &Pod, advice: &Advice, nodes: &Cache<Node>) -> Value {
        let names = advice.feasible.keys();
        if self.spec.node_cache_capable {
            return json!({"Pod": pod, "Nodes": null, "NodeNames": names.collect::<Vec<_>>()});
        }
        let nodes: Vec<_> = names.filter_map(|name| nodes.get(&Key::new("", name))).collect();
        json!({"Pod": pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
    }

    async fn filter(
        &self,
        pod: &Pod,
        advice: &mut Advice,
        nodes: &Cache<Node>,
    ) -> Result<(), ExtenderError> {
        if self.spec.filter_verb.is_empty() || advice.feasible.is_empty() {
            return Ok(());
        }
        let result = self.call(&self.spec.filter_verb, self.arguments(pod, advice, nodes)).await?;
        let whole =
            items(field(field(&result, "Nodes"), "items")).map(|node| &node["metadata"]["name"]);
        let names = items(field(&result, "NodeNames")).chain(whole).filter_map(Value::as_str);
        advice.feasible = names.filter_map(|name| advice.feasible.remove_entry(name)).collect();
        for list in ["FailedNodes", "FailedAndUnresolvableNodes"] {
            for (node, why) in entries(field(&result, list)) {
                let why = why
                    .as_str()
                    .unwrap_or_default()
                    .chars()
                    .take(crate::limits::EXTENDER_REASON_MAX);
                advice.rejected.insert(node.clone(), why.collect());
            }
        }
        Ok(())
    }

    async fn prioritize(
        &self,
        pod: &Pod,
        advice: &mut Advice,
        nodes: &Cache<Node>,
    ) -> Result<(), ExtenderError> {
        if self.spec.prioritize_verb.is_empty() || advice.feasible.len() < 2 {
            return Ok(());
        }
        let result =
            self.call(&self.spec.prioritize_verb, self.arguments(pod, advice, nodes)).await?;
        let factor = i64::from(self.spec.weight) * (SCORE_MAX / PRIORITY_MAX);
        for one in items(&result) {
            if let Some(total) =
                field(one, "Host").as_str().and_then(|host| advice.feasible.get_mut(host))
            {
                let score = field(one, "Score").as_i64().unwrap_or(0);
                *total = total.saturating_add(score.saturating_mul(factor));
            }
        }
        Ok(())
    }

    async fn preempt(
        &self,
        pod: &Pod,
        advice: &mut Advice,
        pods: &Cache<WatchedPod>,
        shared: &Shared,
    ) -> Result<(), ExtenderError> {
        if self.spec.preempt_verb.is_empty() {
            return Ok(());
        }
        let by_uid = self.spec.node_cache_capable;
        let describe = |node: &str, uid: &String| {
            if by_uid {
                return Some(json!({"UID": uid}));
            }
            let key = {
                let cluster = &shared.state.lock().cluster;
                cluster.node(cluster.find(node)?).pods.get(uid)?.key.clone()
            };
            pods.get(&key)?.whole.as_ref().map(|victim| json!(victim))
        };
        let mut proposed = Map::new();
        for (node, victims) in &advice.victims {
            let all: Vec<_> = victims.uids.iter().filter_map(|uid| describe(node, uid)).collect();
            proposed.insert(
                node.clone(),
                json!({"Pods": all, "NumPDBViolations": victims.pdb_violations}),
            );
        }
        let name = if by_uid { "NodeNameToMetaVictims" } else { "NodeNameToVictims" };
        let result =
            self.call(&self.spec.preempt_verb, json!({"Pod": pod, name: proposed})).await?;
        let mut kept = BTreeMap::new();
        for (node, victims) in entries(field(&result, "NodeNameToMetaVictims")) {
            let uids = items(field(victims, "Pods")).filter_map(|one| field(one, "UID").as_str());
            let pdb_violations = field(victims, "NumPDBViolations").as_u64().unwrap_or(0) as usize;
            kept.insert(
                node.clone(),
                Victims { uids: uids.map(str::to_owned).collect(), pdb_violations },
            );
        }
        advice.victims = kept;
        Ok(())
    }

    /// Whether the extender binds its pods in the scheduler's place.
    pub(crate) fn binds(&self) -> bool {
        !self.spec.bind_verb.is_empty()
    }

    pub(crate) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<(), ExtenderError> {
        let Key { namespace, name } = &pod.key;
        let arguments =
            json!({"PodName": name, "PodNamespace": namespace, "PodUID": pod.uid, "Node": node});
        self.call(&self.spec.bind_verb, arguments).await.map(drop)
    }
}
