//! `matchLabelKeys` and `mismatchLabelKeys`, which a new pod's own labels turn into selectors.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::placement_check::{PREFERRED, REQUIRED};
use crate::check;
use crate::kinds::look::{EditFields, Look};

const LISTS: [(&str, &str); 2] = [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")];

/// Adds the pod's values of those keys to the selectors of its affinity terms and spread constraints.
pub(super) fn merge(pod: &mut Value) {
    if !pod["spec"].has("affinity") && !pod["spec"].has("topologySpreadConstraints") {
        return;
    }
    let labels = pod["metadata"]["labels"].clone();
    let spec = pod.child("spec");
    for constraint in spec.items_mut("topologySpreadConstraints") {
        merge_term(constraint, &labels);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(terms) = spec.child_if("affinity").and_then(|all| all.child_if(kind)) else {
            continue;
        };
        for term in terms.items_mut(REQUIRED) {
            merge_term(term, &labels);
        }
        for weighted in terms.items_mut(PREFERRED) {
            merge_term(weighted.child("podAffinityTerm"), &labels);
        }
    }
}

fn merge_term(term: &mut Value, labels: &Value) {
    let mut added = Vec::new();
    for (list, operator) in LISTS {
        for key in term.list(list).iter().filter_map(Value::as_str).filter(|key| labels.has(key)) {
            added.push(json!({"key": key, "operator": operator, "values": [labels[key]]}));
        }
    }
    if let Some(selector) = term.child_if("labelSelector").filter(|_| !added.is_empty()) {
        selector.put("matchExpressions", [selector.list("matchExpressions"), &added].concat());
    }
}

/// Checks both lists of a term, whose selector may hold each key once: the one that was merged.
pub(super) fn validate(term: &Value, path: &str) -> Vec<FieldError> {
    let keys = |list| term.list(list).iter().filter_map(Value::as_str).zip(0_usize..);
    let mut errors = Vec::new();
    for (list, _) in LISTS {
        if !term.list(list).is_empty() && !term.has("labelSelector") {
            let detail = "must not be specified when labelSelector is not set";
            errors.push(FieldError::forbidden(format!("{path}.{list}"), detail));
            continue;
        }
        for (key, index) in keys(list) {
            errors.extend(check::qualified_name(&format!("{path}.{list}[{index}]"), key));
        }
    }
    let matched: BTreeMap<_, _> = keys("matchLabelKeys").collect();
    let selector = &term["labelSelector"];
    let mut seen = BTreeSet::new();
    for key in selector.list("matchExpressions").iter().map(|one| one.text("key")) {
        let is_again = !seen.insert(key) || selector["matchLabels"].has(key);
        if let Some(index) = matched.get(key).filter(|_| is_again) {
            let detail = "exists in both matchLabelKeys and labelSelector";
            errors.push(check::invalid(format!("{path}[{index}]"), key, detail));
        }
    }
    for (key, _) in keys("mismatchLabelKeys") {
        if let Some(index) = matched.get(key) {
            let detail = "exists in both matchLabelKeys and mismatchLabelKeys";
            errors.push(check::invalid(format!("{path}.matchLabelKeys[{index}]"), key, detail));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_of_the_pod_become_requirements() {
        let term = json!({"labelSelector": {}, "matchLabelKeys": ["a", "absent"], "mismatchLabelKeys": ["b"]});
        let mut pod = json!({"metadata": {"labels": {"a": "1", "b": "2"}},
            "spec": {"affinity": {"podAffinity": {REQUIRED: [term]}}}});
        merge(&mut pod);
        let term = &pod["spec"]["affinity"]["podAffinity"][REQUIRED][0];
        let wanted = json!([{"key": "a", "operator": "In", "values": ["1"]},
            {"key": "b", "operator": "NotIn", "values": ["2"]}]);
        assert_eq!(term["labelSelector"]["matchExpressions"], wanted);
        assert_eq!(validate(term, "t"), []);
    }
}
