//! Validation of pod updates, which may change only a few fields of the spec.
//!
//! As in Kubernetes, the error shows a diff of the internal type. Resizes and ephemeral containers
//! have their own subresources.

use std::collections::BTreeSet;

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::annotations;
use super::placement_check::REQUIRED;
use crate::check;
use crate::kinds::equality::same_at;
use crate::kinds::golang;
use crate::kinds::look::{EditFields, Look};

const MUTABLE_FIELDS: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
/// Longest spec whose change is shown as a diff.
const DIFF_LINES_MAX: usize = 20_000;

/// Validates an update of the main resource, except for `metadata`.
pub(super) fn update(object: &Value, old: &Value) -> Vec<FieldError> {
    let (spec, before) = (object.get_or_null("spec"), old.get_or_null("spec"));
    let mut errors = super::check::pod(object);
    errors.extend(annotations::validate_update(object, old));
    for list in ["containers", "initContainers"] {
        let path = format!("spec.{list}");
        if spec.list(list).len() != before.list(list).len() {
            let detail = "pod updates may not add or remove containers";
            errors.push(FieldError::forbidden(path, detail));
            return errors;
        }
    }
    match active_deadline(spec, before) {
        Ok(more) => errors.extend(more),
        Err(error) => {
            errors.push(error);
            return errors;
        }
    }
    errors.extend(only_more_tolerations(spec, before));
    errors.extend(only_fewer_gates(spec, before));
    if same_at(old, "spec", spec, before) {
        return errors;
    }
    let mut munged = with_mutable_fields_of(spec, before);
    if !before.list("schedulingGates").is_empty() {
        errors.extend(only_narrower(spec, before));
        munged.copy_field("nodeSelector", before);
        if spec["affinity"]["nodeAffinity"] != before["affinity"]["nodeAffinity"] {
            copy_node_affinity(&mut munged, before);
        }
    }
    if !same_at(old, "spec", &munged, before) {
        let diff = diff(before, &munged);
        let detail =
            format!("pod updates may not change fields other than {MUTABLE_FIELDS}\n{diff}");
        errors.push(FieldError::forbidden("spec", &detail));
    }
    errors
}

fn diff(before: &Value, after: &Value) -> String {
    let shown = |spec: &Value| golang::pretty("PodSpec", &golang::internal_pod_spec(spec));
    let (before, after) = (shown(before), shown(after));
    if before.lines().count().max(after.lines().count()) > DIFF_LINES_MAX {
        // Differs from Kubernetes: the diff of a very long spec is left out, as its cost grows
        // with the square of the length.
        return String::new();
    }
    golang::unified(&before, &after)
}

/// The deadline may be set or shortened. `Err` ends the validation.
fn active_deadline(spec: &Value, before: &Value) -> Result<Option<FieldError>, FieldError> {
    let path = "spec.activeDeadlineSeconds";
    let (new, old) =
        (spec.int_opt("activeDeadlineSeconds"), before.int_opt("activeDeadlineSeconds"));
    match (new, old) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            let errors = check::within(path, new, 0, i64::from(i32::MAX));
            errors.into_iter().next().map_or(Ok(None), Err)
        }
        (Some(new), Some(old)) if old < new => {
            let detail = "must be less than or equal to previous value";
            Err(FieldError::invalid(path, &new.into(), detail))
        }
        (None, Some(_)) => {
            let detail = "must not update from a positive integer to nil value";
            Ok(Some(FieldError::invalid(path, &Value::Null, detail)))
        }
        _ => Ok(None),
    }
}

fn only_more_tolerations(spec: &Value, before: &Value) -> Option<FieldError> {
    let plain = |one: &Value| {
        let mut one = one.clone();
        one.drop_field("tolerationSeconds");
        one.to_string()
    };
    let new: BTreeSet<String> = spec.list("tolerations").iter().map(plain).collect();
    let lost = before.list("tolerations").iter().any(|old| !new.contains(&plain(old)));
    let detail = "existing toleration can not be modified except its tolerationSeconds";
    lost.then(|| FieldError::forbidden("spec.tolerations", detail))
}

fn only_fewer_gates(spec: &Value, before: &Value) -> Vec<FieldError> {
    let old: BTreeSet<&str> =
        before.list("schedulingGates").iter().map(|gate| gate.text("name")).collect();
    spec.list("schedulingGates")
        .iter()
        .enumerate()
        .filter(|(_, gate)| !old.contains(gate.text("name")))
        .map(|(index, gate)| {
            let detail = format!(
                "only deletion is allowed, but found new scheduling gate '{}'",
                gate.text("name")
            );
            FieldError::forbidden(format!("spec.schedulingGates[{index}].name"), &detail)
        })
        .collect()
}

/// The new spec with every mutable field reset to its old value.
fn with_mutable_fields_of(spec: &Value, before: &Value) -> Value {
    let mut munged = spec.clone();
    for list in ["containers", "initContainers"] {
        for (one, old) in munged.items_mut(list).iter_mut().zip(before.list(list)) {
            one.copy_field("image", old);
        }
    }
    for field in ["activeDeadlineSeconds", "schedulingGates", "tolerations"] {
        munged.copy_field(field, before);
    }
    let grace = "terminationGracePeriodSeconds";
    if before.int(grace) < 0 && munged.int(grace) == 1 {
        munged.copy_field(grace, before);
    }
    munged
}

/// Gives a spec the node affinity of another, and no `affinity` at all if that one has none to match.
pub(crate) fn copy_node_affinity(spec: &mut Value, other: &Value) {
    let affinity = spec.child("affinity");
    affinity.copy_field("nodeAffinity", &other["affinity"]);
    if spec.size("affinity") == 0 && !other.has("affinity") {
        spec.drop_field("affinity");
    }
}

/// A gated pod's node selection may only be narrowed.
fn only_narrower(spec: &Value, before: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let selector = &spec["nodeSelector"];
    if before.entries("nodeSelector").iter().any(|(key, value)| selector[key] != **value) {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(FieldError::invalid("spec.nodeSelector", selector, detail));
    }
    let [new, old] = [spec, before].map(|spec| &spec["affinity"]["nodeAffinity"][REQUIRED]);
    let path = format!("spec.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms");
    let (terms, old_terms) = (new.list("nodeSelectorTerms"), old.list("nodeSelectorTerms"));
    if !old_terms.is_empty() && terms.len() != old_terms.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.push(FieldError::invalid(path, &new["nodeSelectorTerms"], detail));
        return errors;
    }
    let lists = ["matchExpressions", "matchFields"];
    // An empty term matches no node, so anything added to it would widen it.
    let is_empty = |term: &Value| lists.iter().all(|list| term.list(list).is_empty());
    for (index, (term, old)) in terms.iter().zip(old_terms).enumerate() {
        let is_kept = lists.iter().all(|list| term.list(list).starts_with(old.list(list)));
        if !is_kept || is_empty(old) != is_empty(term) {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.push(FieldError::invalid(format!("{path}[{index}]"), term, detail));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::pod::defaults;

    type Case = (&'static str, fn(&mut Value), &'static [&'static str]);

    fn pod() -> Value {
        let mut pod = json!({"spec": {"containers": [{"name": "c", "image": "a"}],
            "tolerations": [{"key": "a", "operator": "Exists"}], "activeDeadlineSeconds": 10,
            "serviceAccountName": "default"}});
        defaults::pod(&mut pod);
        pod
    }

    #[test]
    fn mutable_fields_may_change() {
        let old = pod();
        let mut new = old.clone();
        new["spec"]["containers"][0]["image"] = "b".into();
        new["spec"]["activeDeadlineSeconds"] = 9.into();
        new["spec"]["tolerations"] =
            json!([{"key": "b", "operator": "Exists"}, {"key": "a", "operator": "Exists"}]);
        assert_eq!(update(&new, &old), []);
    }

    #[test]
    fn forbidden_updates_get_their_validation_messages() {
        let old = pod();
        let cases: [Case; 5] = [
            (
                "a container more",
                |spec| {
                    spec["containers"] = json!([spec["containers"][0], {"name": "d", "image": "a",
                    "terminationMessagePolicy": "File", "imagePullPolicy": "Never"}]);
                },
                &["spec.containers: Forbidden: pod updates may not add or remove containers"],
            ),
            (
                "a later deadline",
                |spec| spec["activeDeadlineSeconds"] = 11.into(),
                &[
                    "spec.activeDeadlineSeconds: Invalid value: 11: must be less than or equal to previous value",
                ],
            ),
            (
                "no deadline",
                |spec| spec.drop_field("activeDeadlineSeconds"),
                &[
                    "spec.activeDeadlineSeconds: Invalid value: null: must not update from a positive integer to nil value",
                ],
            ),
            (
                "no toleration",
                |spec| spec["tolerations"] = json!([]),
                &[
                    "spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds",
                ],
            ),
            (
                "a gate",
                |spec| spec["schedulingGates"] = json!([{"name": "g"}]),
                &[
                    "spec.schedulingGates[0].name: Forbidden: only deletion is allowed, but found new scheduling gate 'g'",
                ],
            ),
        ];
        for (what, change, wanted) in cases {
            let mut new = old.clone();
            change(&mut new["spec"]);
            let got: Vec<_> = update(&new, &old).iter().map(ToString::to_string).collect();
            assert_eq!(got, wanted, "{what}");
        }
    }
}
