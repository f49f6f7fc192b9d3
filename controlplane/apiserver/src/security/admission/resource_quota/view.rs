//! Parsed ResourceQuotas by namespace. The watch cache may lag behind this server's own updates, so
//! the higher revision wins.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kijabi_model::quota::{LimitedResource, Quota, Sort};
use parking_lot::RwLock;
use serde_json::Value;

use crate::backend::cache::View;

/// All quotas.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    by_namespace: RwLock<HashMap<Box<str>, ByName>>,
    /// `limitedResources`, which may be used only where a quota covers them.
    pub(super) limited: Vec<LimitedResource>,
}

type ByName = BTreeMap<Box<str>, Arc<StoredQuota>>;

/// A quota as it was stored at a revision.
#[derive(Debug)]
pub(super) struct StoredQuota {
    pub(super) revision: i64,
    pub(super) object: Value,
    pub(super) quota: Quota,
}

impl StoredQuota {
    pub(super) fn of(object: Value) -> Self {
        let version = object["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        Self { revision: version.parse().unwrap_or(0), quota: Quota::of(&object), object }
    }
}

impl Quotas {
    pub(crate) fn new(limited: Vec<LimitedResource>) -> Self {
        Self { by_namespace: RwLock::default(), limited }
    }

    /// Whether any quota of the namespace limits objects of this sort.
    pub(super) fn limit(&self, namespace: &str, sort: &Sort) -> bool {
        let all = self.by_namespace.read();
        let quotas = all.get(namespace).into_iter().flat_map(BTreeMap::values);
        quotas.flat_map(|stored| stored.quota.hard.keys()).any(|name| sort.counts(name))
    }

    /// Whether no quota of the namespace is known.
    pub(super) fn has_none(&self, namespace: &str) -> bool {
        !self.by_namespace.read().contains_key(namespace)
    }

    /// Whether a quota of the namespace has limits that are not yet in its status.
    pub(super) fn awaits_status(&self, namespace: &str) -> bool {
        let all = self.by_namespace.read();
        let mut quotas = all.get(namespace).into_iter().flat_map(BTreeMap::values);
        quotas.any(|stored| stored.quota.hard != stored.quota.wanted)
    }

    /// The quotas of a namespace, by name.
    pub(super) fn of(&self, namespace: &str) -> Vec<Arc<StoredQuota>> {
        self.by_namespace
            .read()
            .get(namespace)
            .into_iter()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    }

    /// Records the result of a write unless a later state is known. Only the cache adds quotas,
    /// because an unknown one may have been deleted since.
    pub(super) fn update(&self, namespace: &str, stored: Arc<StoredQuota>) {
        let mut all = self.by_namespace.write();
        let there = all.get_mut(namespace).and_then(|all| all.get_mut(stored.quota.name.as_str()));
        if let Some(known) = there.filter(|known| known.revision < stored.revision) {
            *known = stored;
        }
    }

    /// Removes a deleted quota.
    pub(super) fn forget(&self, namespace: &str, name: &str) {
        let mut all = self.by_namespace.write();
        let Some(there) = all.get_mut(namespace) else { return };
        there.remove(name);
        if there.is_empty() {
            all.remove(namespace);
        }
    }
}

impl View for Quotas {
    fn replace(&self, objects: &[(&str, Value)]) {
        let mut fresh: HashMap<Box<str>, ByName> = HashMap::new();
        for (place, object) in objects {
            let Some((namespace, name)) = place.split_once('/') else { continue };
            let stored = Arc::new(StoredQuota::of(object.clone()));
            fresh.entry(namespace.into()).or_default().insert(name.into(), stored);
        }
        let mut all = self.by_namespace.write();
        for (namespace, there) in &mut fresh {
            let Some(known) = all.get(namespace) else { continue };
            for (name, stored) in there {
                // This server has written since.
                if let Some(later) = known.get(name).filter(|one| one.revision > stored.revision) {
                    *stored = later.clone();
                }
            }
        }
        *all = fresh;
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let Some((namespace, name)) = place.split_once('/') else { return };
        let Some(object) = object else { return self.forget(namespace, name) };
        let stored = Arc::new(StoredQuota::of(object.clone()));
        let mut all = self.by_namespace.write();
        let there = all.entry(namespace.into()).or_default();
        if there.get(name).is_none_or(|known| known.revision < stored.revision) {
            there.insert(name.into(), stored);
        }
    }
}
