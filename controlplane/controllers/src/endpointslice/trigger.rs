//! Sets the `last-change-trigger-time` annotation, from which service proxies measure their
//! latency.
//!
//! As in Kubernetes, it is the earliest change since the last write: a pod's readiness, or the
//! creation of the Service.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_model::well_known::TRIGGER_TIME;

/// Sets or removes the annotation of a slice that is about to be written. `present` are the Service's
/// slices so far.
pub(super) fn annotate(
    slice: &mut EndpointSlice,
    service: &Service,
    pods: &[Arc<PodView>],
    present: &[Arc<EndpointSlice>],
) {
    let time = if present.is_empty() {
        service.metadata.creation_timestamp.as_ref().map(|time| time.0)
    } else {
        let before: BTreeMap<_, _> = present.iter().flat_map(|it| serving(it)).collect();
        let changed: BTreeMap<_, _> = serving(slice)
            .filter(|(uid, serves)| before.get(uid).copied().unwrap_or(false) != *serves)
            .collect();
        let is_changed = |pod: &&Arc<PodView>| {
            changed.contains_key(pod.metadata.uid.as_deref().unwrap_or_default())
        };
        pods.iter().filter(is_changed).filter_map(|pod| readiness_changed(pod)).min()
    };
    let annotations = slice.metadata.annotations.get_or_insert_default();
    match time {
        Some(time) => annotations.insert(TRIGGER_TIME.to_owned(), time.to_string()),
        None => annotations.remove(TRIGGER_TIME),
    };
    slice.metadata.annotations.take_if(|all| all.is_empty());
}

/// The pods of a slice by UID, and whether each serves.
fn serving(slice: &EndpointSlice) -> impl Iterator<Item = (&str, bool)> {
    fn state(endpoint: &Endpoint) -> Option<(&str, bool)> {
        let serves = endpoint.conditions.as_ref().and_then(|it| it.serving);
        Some((endpoint.target_ref.as_ref()?.uid.as_deref()?, serves == Some(true)))
    }
    slice.endpoints.iter().flatten().filter_map(state)
}

fn readiness_changed(pod: &PodView) -> Option<Timestamp> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    let ready = conditions.iter().find(|it| it.type_ == "Ready")?;
    Some(ready.last_transition_time.as_ref()?.0)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn slice(serves: [bool; 2]) -> EndpointSlice {
        let endpoints = [("a", serves[0]), ("b", serves[1])].map(|(uid, serves)| {
            json!({"addresses": [], "targetRef": {"uid": uid}, "conditions": {"serving": serves}})
        });
        let metadata = json!({"annotations": {TRIGGER_TIME: "2020-01-01T00:00:00Z"}});
        from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints}))
            .unwrap()
    }

    #[test]
    fn the_time_is_that_of_the_earliest_change_since_the_last_write() {
        let (created, a, b) =
            ("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z");
        let service = from_value(json!({"metadata": {"creationTimestamp": created}})).unwrap();
        let pods = [("a", a), ("b", b)].map(|(uid, at)| {
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": at});
            from_value(json!({"metadata": {"uid": uid}, "status": {"conditions": [ready]}}))
                .unwrap()
        });
        for (before, wanted) in [
            (None, Some(created)),
            (Some([false, false]), Some(a)),
            (Some([true, false]), Some(b)),
            (Some([true, true]), None),
        ] {
            let present: Vec<_> = before.into_iter().map(slice).map(Arc::new).collect();
            let mut new = slice([true, true]);
            annotate(&mut new, &service, &pods, &present);
            let time = new.metadata.annotations.map(|all| all[TRIGGER_TIME].clone());
            assert_eq!(time.as_deref(), wanted);
        }
    }
}
