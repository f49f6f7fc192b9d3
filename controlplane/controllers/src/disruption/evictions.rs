//! Tells an evicted pod that is gone from one that a late cache has not seen yet. If the latter
//! left `disruptedPods`, it would count as healthy between the arrivals of its creation and its end.

use std::collections::BTreeMap;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kijabi_client::Key;
use kijabi_client::cache::version_of;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;

/// The budget's resource version when an eviction was first seen in it, and when that was.
type Noticed = BTreeMap<(String, Time), (u64, Instant)>;

#[derive(Default)]
pub(crate) struct Evictions(Mutex<BTreeMap<Key, Noticed>>);

impl Evictions {
    /// The entries of `disruptedPods` that the cache of pods has not reached.
    pub(super) fn ahead(
        &self,
        key: &Key,
        budget: Option<&PodDisruptionBudget>,
        has_reached: impl Fn(u64, Instant) -> bool,
    ) -> BTreeMap<String, Time> {
        let mut all = self.0.lock();
        let before = all.remove(key).unwrap_or_default();
        let mut ahead = BTreeMap::new();
        let Some(budget) = budget else { return ahead };
        let entries = budget.status.iter().filter_map(|it| it.disrupted_pods.clone()).flatten();
        for entry in entries {
            let first = || (version_of(&budget.metadata), clock::now());
            let (version, at) = before.get(&entry).copied().unwrap_or_else(first);
            if !has_reached(version, at) {
                ahead.extend([entry.clone()]);
            }
            all.entry(key.clone()).or_default().insert(entry, (version, at));
        }
        ahead
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_eviction_is_ahead_until_the_pods_reach_the_version_that_first_had_it() {
        let (evictions, key) = (Evictions::default(), Key::new("a", "web"));
        let ahead = |version: &str, pods: u64| {
            let budget = json!({"metadata": {"resourceVersion": version},
                                "status": {"disruptedPods": {"web-0": "2026-01-01T00:00:00Z"}}});
            let budget = serde_json::from_value(budget).unwrap();
            evictions.ahead(&key, Some(&budget), |version, _| pods >= version).len()
        };
        assert_eq!([ahead("7", 6), ahead("9", 6), ahead("9", 8)], [1, 1, 0]);
        evictions.ahead(&key, None, |_, _| false);
        assert!(evictions.0.lock().is_empty());
    }
}
