//! Compiled pod selectors and inter-pod affinity terms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Affinity, PodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kijabi_client::node_selector::Labels;
use kube::core::{Expression, Selector, SelectorExt as _};

/// The labels of each namespace.
pub(crate) type Namespaces = BTreeMap<String, Labels>;

/// Selects pods by namespace and labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodSelector {
    pub(crate) labels: Vec<Expression>,
    pub(crate) namespaces: BTreeSet<String>,
    /// Selects further namespaces.
    pub(crate) namespace_labels: Option<Vec<Expression>>,
}

/// What a term asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    Affinity,
    AntiAffinity,
    /// The weight is negative for anti-affinity.
    Preference(i64),
}

/// One affinity or anti-affinity term.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Term {
    pub(crate) pods: PodSelector,
    pub(crate) rule: Rule,
    /// The node label that defines the topology domains.
    pub(crate) topology_key: String,
}

/// All terms of a pod in `namespace` with `labels`.
pub(crate) fn compile_terms(
    affinity: Option<&Affinity>,
    namespace: &str,
    labels: &Labels,
) -> Vec<Arc<Term>> {
    let near = affinity.and_then(|all| all.pod_affinity.as_ref()).map(|near| {
        let required = &near.required_during_scheduling_ignored_during_execution;
        (Rule::Affinity, required, 1, &near.preferred_during_scheduling_ignored_during_execution)
    });
    let away = affinity.and_then(|all| all.pod_anti_affinity.as_ref()).map(|away| {
        let required = &away.required_during_scheduling_ignored_during_execution;
        (
            Rule::AntiAffinity,
            required,
            -1,
            &away.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let compile = |rule, term: &PodAffinityTerm| {
        let pods = PodSelector::of_term(term, namespace, labels);
        Arc::new(Term { pods, rule, topology_key: term.topology_key.clone() })
    };
    let mut terms = Vec::new();
    for (rule, required, sign, preferred) in near.into_iter().chain(away) {
        terms.extend(required.iter().flatten().map(|term| compile(rule, term)));
        for one in preferred.iter().flatten() {
            terms.push(compile(
                Rule::Preference(sign * i64::from(one.weight)),
                &one.pod_affinity_term,
            ));
        }
    }
    terms
}

/// A label selector; one that is absent or malformed matches nothing.
pub(crate) fn compile_selector(selector: Option<LabelSelector>) -> Selector {
    let nothing = || Expression::In(String::new(), BTreeSet::new()).into();
    selector.and_then(|selector| Selector::try_from(selector).ok()).unwrap_or_else(nothing)
}

impl PodSelector {
    pub(crate) fn in_namespace(namespace: &str, labels: Selector) -> Self {
        let namespaces = [namespace.to_owned()].into();
        Self { labels: labels.into_iter().collect(), namespaces, namespace_labels: None }
    }

    fn of_term(term: &PodAffinityTerm, namespace: &str, own: &Labels) -> Self {
        let mut labels: Vec<_> =
            compile_selector(term.label_selector.clone()).into_iter().collect();
        for key in term.match_label_keys.iter().flatten() {
            labels.extend(own.get(key).map(|value| Expression::Equal(key.clone(), value.clone())));
        }
        for key in term.mismatch_label_keys.iter().flatten() {
            labels
                .extend(own.get(key).map(|value| Expression::NotEqual(key.clone(), value.clone())));
        }
        let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.insert(namespace.to_owned());
        }
        let namespace_labels = term
            .namespace_selector
            .clone()
            .map(|one| compile_selector(Some(one)).into_iter().collect());
        Self { labels, namespaces, namespace_labels }
    }

    pub(crate) fn matches(&self, namespace: &str, labels: &Labels, all: &Namespaces) -> bool {
        // An empty selector also selects a namespace that the watch has not shown yet.
        let holds =
            |test: &Expression| all.get(namespace).is_some_and(|labels| test.matches(labels));
        let in_namespace = self.namespaces.contains(namespace)
            || self.namespace_labels.as_ref().is_some_and(|tests| tests.iter().all(holds));
        in_namespace && self.labels.iter().all(|test| test.matches(labels))
    }
}
