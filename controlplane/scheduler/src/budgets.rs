//! Finds the preemption victims that would violate a PodDisruptionBudget.
//!
//! Preemption avoids such victims where it can, but a budget does not forbid it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kijabi_client::Key;
use kube::core::{Selector, SelectorExt as _};

use crate::affinity::compile_selector;
use crate::pod::PodInfo;

/// All budgets.
#[derive(Debug, Default)]
pub struct Budgets(BTreeMap<Key, Budget>);

#[derive(Debug)]
struct Budget {
    selector: Selector,
    allowed: i32,
    /// `status.disruptedPods`, whose eviction is already counted.
    disrupted: BTreeSet<String>,
}

impl Budgets {
    /// Records a budget. One that selects no pods or all pods is ignored.
    pub fn insert(&mut self, key: Key, budget: &PodDisruptionBudget) {
        let spec = budget.spec.as_ref();
        let selector = compile_selector(spec.and_then(|spec| spec.selector.clone()));
        let status = budget.status.as_ref();
        let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
        let budget = Budget {
            allowed: status.and_then(|status| status.disruptions_allowed).unwrap_or(0),
            disrupted: disrupted.into_iter().flatten().map(|(name, _)| name.clone()).collect(),
            selector,
        };
        if budget.selector.selects_all() {
            self.0.remove(&key);
        } else {
            self.0.insert(key, budget);
        }
    }

    /// Removes a budget.
    pub fn remove(&mut self, key: &Key) {
        self.0.remove(key);
    }

    /// Splits `pods`, sorted by descending importance, into those whose eviction would violate a
    /// budget and the others.
    pub fn split(&self, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
        let mut left: BTreeMap<&Key, i32> = BTreeMap::new();
        pods.into_iter().partition(|pod| {
            let mut breaks = false;
            for (key, budget) in &self.0 {
                let is_meant = key.namespace == pod.key.namespace
                    && !pod.labels.is_empty()
                    && budget.selector.matches(&pod.labels)
                    && !budget.disrupted.contains(&pod.key.name);
                if is_meant {
                    let left = left.entry(key).or_insert(budget.allowed);
                    *left -= 1;
                    breaks |= *left < 0;
                }
            }
            breaks
        })
    }
}
