//! Computes the rules of aggregated ClusterRoles.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use kube::core::{Selector, SelectorExt as _};

/// The aggregated roles that are out of date, with their desired rules.
pub(super) fn plan(all: &[Arc<ClusterRole>]) -> Vec<(String, Vec<PolicyRule>)> {
    let mut all: Vec<&ClusterRole> = all.iter().map(Arc::as_ref).collect();
    all.sort_by(|one, other| one.metadata.name.cmp(&other.metadata.name));
    let differing = all.iter().filter_map(|role| {
        let rules = aggregated_rules(role, &all)?;
        let name = role.metadata.name.clone()?;
        (role.rules.as_deref().unwrap_or_default() != rules).then_some((name, rules))
    });
    differing.collect()
}

/// The distinct rules of the roles that `role` selects; `None` without a valid `aggregationRule`.
/// Aggregated roles are expanded rather than copied, so that cycles converge.
fn aggregated_rules(role: &ClusterRole, all: &[&ClusterRole]) -> Option<Vec<PolicyRule>> {
    role.aggregation_rule.as_ref()?;
    let (mut rules, mut seen, mut stack) = (Vec::new(), BTreeSet::new(), vec![role]);
    let none = BTreeMap::new();
    while let Some(role) = stack.pop() {
        if !seen.insert(&role.metadata.name) {
            continue;
        }
        let Some(aggregation) = &role.aggregation_rule else {
            for rule in role.rules.iter().flatten() {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
            continue;
        };
        for selector in aggregation.cluster_role_selectors.iter().flatten().rev() {
            let selector = Selector::try_from(selector.clone()).ok()?;
            stack.extend(
                all.iter().rev().copied().filter(|other| {
                    selector.matches(other.metadata.labels.as_ref().unwrap_or(&none))
                }),
            );
        }
    }
    Some(rules)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn role(name: &str, labels: Value, gathers: Option<&str>, verbs: &[&str]) -> Arc<ClusterRole> {
        let rules: Vec<Value> = verbs.iter().map(|verb| json!({"verbs": [verb]})).collect();
        let rule = gathers
            .map(|label| json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]}));
        let role = json!({"metadata": {"name": name, "labels": labels}, "rules": rules,
            "aggregationRule": rule});
        Arc::new(serde_json::from_value(role).unwrap())
    }

    fn verbs(all: &[Arc<ClusterRole>]) -> Vec<(String, String)> {
        let shown = |rules: &[PolicyRule]| {
            rules.iter().map(|rule| rule.verbs.join(",")).collect::<Vec<_>>().join(" ")
        };
        plan(all).into_iter().map(|(name, rules)| (name, shown(&rules))).collect()
    }

    #[test]
    fn rules_are_gathered_by_name_each_once_and_never_from_the_role_itself() {
        let mut all = vec![
            role("z", json!({"to-admin": "true"}), None, &["get", "list"]),
            role("b", json!({"to-admin": "true"}), None, &["watch", "get"]),
            role("admin", json!({"to-admin": "true"}), Some("to-admin"), &["old"]),
            role("other", json!({"to-admin": "false"}), None, &["delete"]),
        ];
        assert_eq!(verbs(&all), [("admin".to_owned(), "watch get list".to_owned())]);
        all[2] = role("admin", json!({}), Some("to-admin"), &["watch", "get", "list"]);
        assert_eq!(verbs(&all), []);
        all.truncate(3);
        all.drain(..2);
        assert_eq!(verbs(&all), [("admin".to_owned(), String::new())]);
    }

    /// SYNC-1: one write at a time, each role is written once, even if roles aggregate each other.
    #[test]
    fn a_cycle_comes_to_rest_with_a_crash_after_each_write() {
        let mut all = [
            role("a", json!({"to-b": "true"}), Some("to-a"), &["stale"]),
            role("b", json!({"to-a": "true"}), Some("to-b"), &["old"]),
            role("leaf", json!({"to-b": "true"}), None, &["get"]),
        ];
        for at in 0..2 {
            let (_, rules) = plan(&all).remove(0);
            Arc::make_mut(&mut all[at]).rules = Some(rules);
        }
        assert_eq!(verbs(&all), []);
        assert!(all.iter().all(|one| one.rules == all[2].rules));
    }
}
