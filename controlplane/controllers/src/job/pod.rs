//! Builds a Job's pods, and reads back their index, failure counts and finish time.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod, PodTemplateSpec,
};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kijabi_client::pod_view::PodView;

use crate::pod_control::pod_of;
use crate::pods::{condition, created};

/// Keeps a pod until it is counted.
pub(crate) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The longest `generateName` that the API server does not truncate.
pub(super) const PREFIX_MAX: usize = 58;

/// What distinguishes a pod of an Indexed Job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexedPod {
    pub(crate) index: i32,
    /// The index's earlier (counted, ignored) failures, with `backoffLimitPerIndex`.
    pub(crate) failures: Option<(i32, i32)>,
}

pub(crate) fn new_pod(job: &Job, indexed: Option<IndexedPod>) -> Pod {
    let mut template: PodTemplateSpec =
        job.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let finalizers = template.metadata.get_or_insert_default().finalizers.get_or_insert_default();
    if !finalizers.iter().any(|one| one == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }
    let mut pod = pod_of(job, template);
    let Some(IndexedPod { index, failures }) = indexed else { return pod };
    let notes = pod.metadata.annotations.get_or_insert_default();
    notes.insert(INDEX.to_owned(), index.to_string());
    if let Some((counted, ignored)) = failures {
        notes.insert(FAILURES.to_owned(), counted.to_string());
        if ignored > 0 {
            notes.insert(IGNORED_FAILURES.to_owned(), ignored.to_string());
        }
    }
    pod.metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), index.to_string());
    let name = job.metadata.name.as_deref().unwrap_or_default();
    let end = format!("-{index}-");
    let start = &name[..name.len().min(PREFIX_MAX.saturating_sub(end.len()))];
    pod.metadata.generate_name = Some(format!("{start}{end}"));
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(format!("{name}-{index}"));
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    containers.for_each(add_index_variable);
    pod
}

fn add_index_variable(container: &mut Container) {
    let variables = container.env.get_or_insert_default();
    if variables.iter().any(|one| one.name == INDEX_VARIABLE) {
        return;
    }
    let field_path = format!("metadata.labels['{INDEX}']");
    let field = ObjectFieldSelector { api_version: None, field_path };
    let source = EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() };
    variables.push(EnvVar {
        name: INDEX_VARIABLE.to_owned(),
        value_from: Some(source),
        ..EnvVar::default()
    });
}

fn annotation<'a>(pod: &'a PodView, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The pod's index, if it has a valid one.
pub(crate) fn index_of(pod: &PodView) -> Option<i32> {
    annotation(pod, INDEX)?.parse().ok().filter(|index| *index >= 0)
}

/// How often the pod's index had failed before it: (counted, ignored).
pub(crate) fn failures_before(pod: &PodView) -> (i32, i32) {
    let number =
        |key: &str| annotation(pod, key).and_then(|text| text.parse().ok()).unwrap_or(0).max(0);
    (number(FAILURES), number(IGNORED_FAILURES))
}

/// Whether it is still to be counted.
pub(crate) fn has_finalizer(pod: &PodView) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|one| one == FINALIZER)
}

/// The best available estimate.
pub(crate) fn ended_at(pod: &PodView) -> Timestamp {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref());
    let ends: Option<Vec<Timestamp>> = statuses
        .into_iter()
        .flatten()
        .map(|one| Some(one.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref()?.0))
        .collect();
    let by_containers = ends.and_then(|ends| ends.into_iter().max());
    let not_ready = || condition(pod, "Ready").filter(|ready| ready.status == "False");
    let by_condition = || not_ready()?.last_transition_time.as_ref().map(|at| at.0);
    let by_deletion = || {
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        let until = pod.metadata.deletion_timestamp.as_ref()?.0;
        until.checked_sub(SignedDuration::from_secs(grace)).ok()
    };
    let found = by_containers.or_else(by_condition).or_else(by_deletion);
    found.or_else(|| created(pod)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, time};
    use serde_json::json;

    #[test]
    fn an_indexed_pod_carries_its_completion_index() {
        let name = "a".repeat(70);
        let job: Job = serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "default", "uid": "j"},
            "spec": {"template": {"spec": {"containers": [{"name": "c"}]}}}}))
        .unwrap();
        let indexed = IndexedPod { index: 12, failures: Some((2, 0)) };
        let pod = new_pod(&job, Some(indexed));
        let seen = crate::testing::view(&pod);
        assert_eq!((index_of(&seen), failures_before(&seen)), (Some(12), (2, 0)));
        assert!(has_finalizer(&seen));
        let prefix = pod.metadata.generate_name.unwrap();
        assert_eq!((prefix.len(), prefix.ends_with("a-12-")), (58, true));
        let containers = pod.spec.unwrap().containers;
        let variable = &containers[0].env.as_ref().unwrap()[0];
        assert_eq!(variable.name, INDEX_VARIABLE);
        assert_eq!(index_of(&crate::testing::view(&new_pod(&job, None))), None);
    }

    #[test]
    fn when_a_pod_ended() {
        let ended = |status: serde_json::Value| {
            let pod = serde_json::from_value(json!({
                "metadata": {"creationTimestamp": time(1), "deletionTimestamp": time(60),
                    "deletionGracePeriodSeconds": 30},
                "status": status}));
            ended_at(&pod.unwrap())
        };
        let container = |state: serde_json::Value| json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state});
        let done = |second: i64| {
            container(json!({"terminated": {"exitCode": 0, "finishedAt": time(second)}}))
        };
        let not_ready =
            json!([{"type": "Ready", "status": "False", "lastTransitionTime": time(9)}]);
        assert_eq!(ended(json!({"containerStatuses": [done(5), done(7)]})), at(7));
        let running = container(json!({"running": {}}));
        assert_eq!(
            ended(json!({"containerStatuses": [done(5), running], "conditions": not_ready})),
            at(9)
        );
        assert_eq!(ended(json!({})), at(30));
    }
}
