//! Pod predicates that several controllers use. A terminating pod may still be ready; callers
//! decide whether it counts.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PodCondition;
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::pods::is_terminal;
use kijabi_client::time::millis_between;
use kijabi_client::{Cache, Key};

/// Its phase; empty if none is reported yet.
pub(crate) fn phase_of(pod: &PodView) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Whether its phase is `Succeeded` or `Failed`.
pub(crate) fn is_finished(pod: &PodView) -> bool {
    is_terminal(Some(phase_of(pod)))
}

/// Whether it is neither finished nor terminating.
pub(crate) fn is_active(pod: &PodView) -> bool {
    !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()
}

pub(crate) fn condition<'a>(pod: &'a PodView, type_: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == type_)
}

pub(crate) fn is_ready(pod: &PodView) -> bool {
    condition(pod, "Ready").is_some_and(|condition| condition.status == "True")
}

pub(crate) fn ready_since(pod: &PodView) -> Option<Timestamp> {
    let ready = condition(pod, "Ready").filter(|condition| condition.status == "True")?;
    ready.last_transition_time.as_ref().map(|at| at.0)
}

/// Whether it has been ready for at least `seconds`.
pub(crate) fn is_available(pod: &PodView, seconds: i32, now: Timestamp) -> bool {
    if !is_ready(pod) {
        return false;
    }
    seconds == 0
        || ready_since(pod)
            .is_some_and(|since| millis_between(since, now) >= i64::from(seconds) * 1_000)
}

/// The delay until the next ready pod becomes available.
pub(crate) fn next_available(
    pods: &[Arc<PodView>],
    seconds: i32,
    now: Timestamp,
) -> Option<Duration> {
    pods.iter()
        .filter(|pod| is_active(pod) && is_ready(pod) && !is_available(pod, seconds, now))
        .filter_map(|pod| {
            let left = i64::from(seconds) * 1_000 - millis_between(ready_since(pod)?, now);
            Some(Duration::from_millis(left.max(1) as u64))
        })
        .min()
}

/// The highest restart count among its containers.
pub(crate) fn restarts_of(pod: &PodView) -> i32 {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref());
    statuses.into_iter().flatten().map(|status| status.restart_count).max().unwrap_or(0)
}

/// The name of its node, empty if it has none.
pub(crate) fn node_of(pod: &PodView) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

pub(crate) fn created(pod: &PodView) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|at| at.0)
}

/// The values of the index `label`.
pub(crate) fn label_index(pod: &PodView) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    pod.metadata.labels.iter().flatten().map(|label| label_value(namespace, label)).collect()
}

fn label_value(namespace: &str, (key, value): (&String, &String)) -> String {
    [namespace, " ", key.as_str(), "=", value.as_str()].concat()
}

/// The pods that a selector may match, ordered by name: those with the rarest of the labels that it
/// requires, or else all in the namespace.
pub(crate) fn candidates<'a>(
    pods: &Cache<PodView>,
    namespace: &str,
    required: impl Iterator<Item = (&'a String, &'a String)>,
) -> Vec<Arc<PodView>> {
    let values = required.map(|label| label_value(namespace, label));
    match values.min_by_key(|value| pods.count_indexed("label", value)) {
        Some(rarest) => pods.indexed("label", &rarest),
        None => pods.in_namespace(namespace),
    }
}

/// `namespace/name` of each claim that a pod uses.
pub(crate) fn claims_of(pod: &PodView) -> Vec<String> {
    let Key { namespace, name } = Key::of(pod);
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .filter_map(|volume| volume.claim_name(&name))
        .map(|claim| Key::new(namespace.clone(), claim).to_string())
        .collect()
}

/// The index of pods by `namespace/name` of the claims and templates they use.
pub(crate) fn resource_claims_of(pod: &PodView) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let references = pod.resource_claims().filter_map(|(entry, name)| {
        let name = name.get().or(entry.resource_claim_template_name.as_deref())?;
        Some(format!("{namespace}/{name}"))
    });
    references.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_selector_reads_only_the_pods_of_its_rarest_label() {
        let pods = Cache::<PodView>::new(&[("label", label_index)]);
        for (namespace, name) in [("a", "one"), ("a", "two"), ("b", "one")] {
            let labels = json!({"chart": "web", "release": name});
            let pod = json!({"metadata": {"namespace": namespace, "name": name, "labels": labels}});
            pods.upsert(serde_json::from_value(pod).unwrap());
        }
        let one = pods.get(&Key::new("a", "one")).unwrap();
        let found = |count| {
            let required = one.metadata.labels.iter().flatten().take(count);
            candidates(&pods, "a", required).len()
        };
        assert_eq!([0, 1, 2].map(found), [2, 2, 1]);
    }
}
