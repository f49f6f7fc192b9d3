//! Looks at the cluster after an undo: are the workloads that were ready before ready again?

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::plan::Plan;
use crate::objects::{self, meta};
use crate::resources::{Catalog, Target};
use crate::session::{Session, core_path};
use crate::{limits, terminal, why};

/// Whether it is a workload that had pods, all of them ready.
pub(super) fn was_ready(target: &Target, earlier: &Value) -> bool {
    let status = &earlier["status"];
    let (wanted, ready) = if target.is("daemonsets.apps") {
        (status.int("desiredNumberScheduled"), status.int("numberReady"))
    } else {
        (earlier["spec"].int("replicas"), status.int("readyReplicas"))
    };
    target.resource.group == "apps" && wanted > 0 && ready >= wanted
}

/// Waits at most `limit` for the workloads, and returns a line for each that does not work then.
pub(super) async fn unready(
    session: &Session,
    catalog: &Catalog,
    workloads: &[Target],
    limit: Duration,
) -> Vec<String> {
    if workloads.is_empty() || limit.is_zero() {
        return Vec::new();
    }
    let names: Vec<_> = workloads.iter().map(Target::to_string).collect();
    terminal::remark(&format!(
        "Waiting up to {limit:?} for {} to be ready.",
        objects::some_of(&names)
    ));
    let mut faults = vec![Some("was not examined in time".to_owned()); workloads.len()];
    let mut advised = HashSet::new();
    let polling = async {
        loop {
            for (target, fault) in workloads.iter().zip(&mut faults).filter(|it| it.1.is_some()) {
                *fault = match session.get(&target.path()).await {
                    Err(error) => Some(format!("cannot be read: {error}")),
                    Ok(object) => {
                        let answer = why::examine(session, catalog, target, &object).await;
                        for reason in &answer.reasons {
                            if reason.command.is_some() && advised.insert(reason.text.clone()) {
                                terminal::remark(&format!("{target}: {}", reason.text));
                            }
                        }
                        (answer.is_unhealthy() && !answer.is_intended()).then_some(answer.summary)
                    }
                };
            }
            if faults.iter().all(Option::is_none) {
                break;
            }
            tokio::time::sleep(limits::OUTCOME_PAUSE).await;
        }
    };
    _ = tokio::time::timeout(limit, polling).await;
    let line = |(target, fault): (&Target, Option<String>)| {
        Some(format!("{target} {}; for the cause: kijabi why {}", fault?, target.arguments()))
    };
    workloads.iter().zip(faults).filter_map(line).collect()
}

/// Whether a running container took variables from a Secret or ConfigMap after `time`.
pub(super) fn has_read_since(pod: &Value, source: &Target, time: Timestamp) -> bool {
    let (whole, key) = if source.is("secrets") {
        ("secretRef", "secretKeyRef")
    } else {
        ("configMapRef", "configMapKeyRef")
    };
    objects::containers(pod).any(|container| {
        let whole = container.list("envFrom").iter().map(|it| &it[whole]);
        let mut sources = whole.chain(container.list("env").iter().map(|it| &it["valueFrom"][key]));
        let status =
            objects::container_statuses(&pod["status"]).find(|it| it["name"] == container["name"]);
        let started = status.and_then(|it| objects::time(&it["state"]["running"]["startedAt"]));
        sources.any(|it| it["name"] == source.name)
            && started.is_some_and(|it| it.as_second() >= time.as_second())
    })
}

/// Notes the pods that keep a value which the plan takes back to that of `time`.
pub(super) async fn name_stale_readers(session: &Session, plan: &mut Plan, time: Timestamp) {
    let edited = plan.writes.iter().filter(|it| {
        (it.target.is("secrets") || it.target.is("configmaps"))
            && it.current.as_ref().is_some_and(|now| now["data"] != it.earlier["data"])
    });
    for namespace in edited.clone().map(|it| &it.target.namespace).collect::<BTreeSet<_>>() {
        let pods = session.list(&core_path(namespace, "pods", ""), &[]).await.unwrap_or_default();
        for source in edited.clone().map(|it| &it.target).filter(|it| it.namespace == *namespace) {
            let readers = pods.iter().filter(|pod| has_read_since(pod, source, time));
            let names: Vec<_> = readers.map(|pod| meta(pod, "name")).collect();
            if !names.is_empty() {
                let names = objects::some_of(&names);
                plan.notes.push(format!("pods that started since keep the values of {source} until they are restarted: {names}"));
            }
        }
    }
}
