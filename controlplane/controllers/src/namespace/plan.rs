//! Plans a namespace's deletion: the order of kinds, the requests, its conditions and its
//! finalization.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::time::whole_seconds;
use kube::api::ObjectMeta;
use kube::core::discovery::verbs;

use crate::discovery::ServedKind;

const FINALIZER: &str = "kubernetes";

/// Objects of one kind that are still there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remaining {
    /// `plural.group`, as the condition names it.
    kind: String,
    count: usize,
    finalizers: BTreeMap<String, usize>,
}

/// The result of one attempt to delete the content.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    pub(crate) discovery_error: Option<String>,
    pub(crate) errors: Vec<String>,
    pub(crate) remaining: Vec<Remaining>,
}

/// A request that deletes content.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Deletion {
    Collection,
    Object(String),
}

/// A write of the namespace itself.
#[derive(Debug)]
pub(crate) enum NamespaceWrite {
    Status(Namespace),
    Finalize(Namespace),
}

// === impl Remaining ===

impl Remaining {
    /// `None` if nothing is left.
    pub(crate) fn of(
        plural: &str,
        group: &str,
        left: impl Iterator<Item = ObjectMeta>,
    ) -> Option<Self> {
        let mut remaining =
            Self { kind: format!("{plural}.{group}"), count: 0, finalizers: BTreeMap::new() };
        for meta in left {
            remaining.count += 1;
            for finalizer in meta.finalizers.into_iter().flatten() {
                *remaining.finalizers.entry(finalizer).or_default() += 1;
            }
        }
        (remaining.count > 0).then_some(remaining)
    }
}

// === impl Findings ===

impl Findings {
    /// Whether the namespace can be finalized.
    pub(crate) fn is_empty(&self) -> bool {
        self.discovery_error.is_none() && self.is_phase_done()
    }

    /// Whether the kinds looked at so far are gone.
    pub(crate) fn is_phase_done(&self) -> bool {
        self.errors.is_empty() && self.remaining.is_empty()
    }
}

/// Whether the namespace is terminating and still has our finalizer.
pub(crate) fn needs_finalizing(namespace: &Namespace) -> bool {
    let finalizers = namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_ref());
    namespace.metadata.deletion_timestamp.is_some()
        && finalizers.into_iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// Pods go first and alone: while any runs, what it uses stays (KEP-5080).
pub(crate) fn phases<'a>(kinds: impl Iterator<Item = &'a ServedKind>) -> [Vec<&'a ServedKind>; 2] {
    let (pods, others) = kinds
        .filter(|kind| kind.is_namespaced)
        .partition(|kind| kind.resource.group.is_empty() && kind.resource.plural == "pods");
    [pods, others]
}

/// The requests that delete `found`. What waits for a finalizer or its grace period needs none.
pub(crate) fn deletions(kind: &ServedKind, found: &[ObjectMeta]) -> Vec<Deletion> {
    let waits = |meta: &ObjectMeta| {
        meta.deletion_timestamp.is_some()
            && (meta.finalizers.iter().flatten().next().is_some()
                || meta.deletion_grace_period_seconds > Some(0))
    };
    let due = found.iter().filter(|meta| !waits(meta));
    if kind.supports(verbs::DELETE_COLLECTION) {
        due.take(1).map(|_| Deletion::Collection).collect()
    } else {
        due.filter_map(|meta| meta.name.clone()).map(Deletion::Object).collect()
    }
}

/// `None` while the namespace has to wait.
pub(crate) fn next_write(
    namespace: &Namespace,
    findings: &Findings,
    now: Timestamp,
) -> Option<NamespaceWrite> {
    let Some(conditions) = conditions(namespace, findings, now) else {
        return findings.is_empty().then(|| NamespaceWrite::Finalize(finalized(namespace)));
    };
    let mut changed = namespace.clone();
    changed.status.get_or_insert_default().conditions = Some(conditions);
    Some(NamespaceWrite::Status(changed))
}

/// The namespace without our finalizer.
fn finalized(namespace: &Namespace) -> Namespace {
    let mut namespace = namespace.clone();
    if let Some(finalizers) = namespace.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
    }
    namespace
}

/// The updated conditions, or `None` if they are unchanged.
fn conditions(
    namespace: &Namespace,
    findings: &Findings,
    now: Timestamp,
) -> Option<Vec<NamespaceCondition>> {
    let old = namespace.status.as_ref().and_then(|status| status.conditions.clone());
    let mut all = old.clone().unwrap_or_default();
    for (type_, fine, trouble) in verdicts(findings) {
        let (status, (reason, message)) = match trouble {
            Some(trouble) => ("True", trouble),
            None => ("False", (fine.0, fine.1.to_owned())),
        };
        let condition = NamespaceCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(whole_seconds(now)),
        };
        put(&mut all, condition);
    }
    (old.as_ref() != Some(&all)).then_some(all)
}

type Verdict = (&'static str, (&'static str, &'static str), Option<(&'static str, String)>);

/// For each condition: its type, its reason and message when false, and those when true.
fn verdicts(findings: &Findings) -> [Verdict; 5] {
    let discovery = findings
        .discovery_error
        .as_ref()
        .map(|error| ("DiscoveryFailed", format!("Discovery failed for some groups: {error}")));
    let content = (!findings.errors.is_empty()).then(|| {
        let count = findings.errors.len();
        let errors = findings.errors.join(", ");
        (
            "ContentDeletionFailed",
            format!("Failed to delete all resource types, {count} remaining: {errors}"),
        )
    });
    [
        (
            "NamespaceDeletionDiscoveryFailure",
            ("ResourcesDiscovered", "All resources successfully discovered"),
            discovery,
        ),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            ("ParsedGroupVersions", "All legacy kube types successfully parsed"),
            None,
        ),
        (
            "NamespaceDeletionContentFailure",
            ("ContentDeleted", "All content successfully deleted, may be waiting on finalization"),
            content,
        ),
        (
            "NamespaceContentRemaining",
            ("ContentRemoved", "All content successfully removed"),
            remaining_text(&findings.remaining),
        ),
        (
            "NamespaceFinalizersRemaining",
            ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
            finalizers_text(&findings.remaining),
        ),
    ]
}

fn remaining_text(remaining: &[Remaining]) -> Option<(&'static str, String)> {
    let mut lines: Vec<String> = remaining
        .iter()
        .map(|one| format!("{} has {} resource instances", one.kind, one.count))
        .collect();
    lines.sort();
    let text = format!("Some resources are remaining: {}", lines.join(", "));
    (!lines.is_empty()).then_some(("SomeResourcesRemain", text))
}

fn finalizers_text(remaining: &[Remaining]) -> Option<(&'static str, String)> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (finalizer, count) in remaining.iter().flat_map(|one| &one.finalizers) {
        *counts.entry(finalizer).or_default() += count;
    }
    let lines: Vec<String> = counts
        .iter()
        .map(|(finalizer, count)| format!("{finalizer} in {count} resource instances"))
        .collect();
    let text =
        format!("Some content in the namespace has finalizers remaining: {}", lines.join(", "));
    (!lines.is_empty()).then_some(("SomeFinalizersRemain", text))
}

/// Sets a condition; the time of the last transition changes only with the status.
fn put(all: &mut Vec<NamespaceCondition>, mut condition: NamespaceCondition) {
    match all.iter_mut().find(|present| present.type_ == condition.type_) {
        None => all.push(condition),
        Some(present) => {
            if present.status == condition.status {
                condition.last_transition_time.clone_from(&present.last_transition_time);
            }
            *present = condition;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, time};
    use serde_json::json;

    fn namespace(finalizers: serde_json::Value) -> Namespace {
        serde_json::from_value(json!({"metadata": {"name": "a", "deletionTimestamp": time(1)},
            "spec": {"finalizers": finalizers}}))
        .unwrap()
    }

    fn message(all: &[NamespaceCondition], type_: &str) -> String {
        let one = all.iter().find(|one| one.type_ == type_).unwrap();
        format!(
            "{} {}: {}",
            one.status,
            one.reason.as_ref().unwrap(),
            one.message.as_ref().unwrap()
        )
    }

    #[test]
    fn conditions_report_remaining_content_and_finalizers() {
        let held: ObjectMeta =
            serde_json::from_value(json!({"finalizers": ["example.com/hold"]})).unwrap();
        let findings = Findings {
            remaining: vec![
                Remaining::of("pods", "", [held.clone(), ObjectMeta::default()].into_iter())
                    .unwrap(),
                Remaining::of("deployments", "apps", [held].into_iter()).unwrap(),
            ],
            ..Findings::default()
        };
        let all = conditions(&namespace(json!(["kubernetes"])), &findings, at(5)).unwrap();
        assert_eq!(
            message(&all, "NamespaceContentRemaining"),
            "True SomeResourcesRemain: Some resources are remaining: deployments.apps has 1 resource \
             instances, pods. has 2 resource instances"
        );
        assert_eq!(
            message(&all, "NamespaceFinalizersRemaining"),
            "True SomeFinalizersRemain: Some content in the namespace has finalizers remaining: \
             example.com/hold in 2 resource instances"
        );
        assert_eq!(
            message(&all, "NamespaceDeletionContentFailure"),
            "False ContentDeleted: All content successfully deleted, may be waiting on finalization"
        );
    }

    #[test]
    fn unchanged_conditions_are_not_written_and_an_empty_namespace_is_finalized() {
        let mut namespace = namespace(json!(["other", "kubernetes"]));
        assert!(needs_finalizing(&namespace));
        let all = conditions(&namespace, &Findings::default(), at(5)).unwrap();
        namespace.status.get_or_insert_default().conditions = Some(all);
        assert_eq!(conditions(&namespace, &Findings::default(), at(9)), None);
        let finalized = finalized(&namespace);
        assert_eq!(finalized.spec.as_ref().unwrap().finalizers.as_ref().unwrap(), &["other"]);
        assert!(!needs_finalizing(&finalized));
    }

    /// A new controller runs up to its first write and names it.
    fn first_write(
        namespace: &mut Namespace,
        kinds: &[ServedKind],
        content: &mut BTreeMap<&str, Vec<ObjectMeta>>,
    ) -> Option<String> {
        if !needs_finalizing(namespace) {
            return None;
        }
        let mut findings = Findings::default();
        for phase in phases(kinds.iter()) {
            for kind in phase {
                let plural = kind.resource.plural.as_str();
                let objects = content.get_mut(plural).unwrap();
                if let Some(deletion) = deletions(kind, objects).first() {
                    objects.retain_mut(|meta| {
                    if matches!(deletion, Deletion::Object(name) if meta.name.as_ref() != Some(name)) { return true; }
                    meta.deletion_timestamp = Some(whole_seconds(at(2)));
                    meta.finalizers.is_some()
                });
                    return Some(plural.to_owned());
                }
                findings.remaining.extend(Remaining::of(plural, "", objects.iter().cloned()));
            }
            if !findings.is_phase_done() {
                break;
            }
        }
        let (name, written) = match next_write(namespace, &findings, at(5))? {
            NamespaceWrite::Status(written) => ("status", written),
            NamespaceWrite::Finalize(written) => ("finalize", written),
        };
        *namespace = written;
        Some(name.to_owned())
    }

    /// SYNC-1.
    #[test]
    fn with_a_crash_after_each_write_pods_go_first_and_the_namespace_last() {
        let kind = |name: &str, verb: &str| ServedKind {
            resource: kube::api::ApiResource::from_gvk(&kube::api::GroupVersionKind::gvk(
                "", "v1", name,
            )),
            is_namespaced: true,
            verbs: vec![verb.to_owned()],
        };
        let kinds = [kind("Secret", verbs::DELETE), kind("Pod", verbs::DELETE_COLLECTION)];
        let objects = || {
            serde_json::from_value(json!([{"name": "a"}, {"name": "b", "finalizers": ["x/y"]}]))
                .unwrap()
        };
        let mut content = BTreeMap::from([("pods", objects()), ("secrets", objects())]);
        let mut namespace = namespace(json!(["kubernetes"]));
        for (expected, then_released) in [
            ("pods status", "pods"),
            ("secrets secrets status", "secrets"),
            ("status finalize", "pods"),
        ] {
            let writes: Vec<_> =
                (0..9).map_while(|_| first_write(&mut namespace, &kinds, &mut content)).collect();
            assert_eq!(writes.join(" "), expected);
            content.insert(then_released, Vec::new());
        }
    }
}
