//! Records the objects of the shared caches in a ledger.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Service};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kijabi_client::cache::version_of;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, ObjectChange};
use kijabi_model::quota::{Charge, Sort, extended_claim_owner};
use kube::ResourceExt as _;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use super::ledger::Ledger;
use crate::caches::Watched;
use crate::pods::{is_finished, phase_of};

/// A kind whose charge depends only on the object and the time.
pub(super) trait Charged: Watched {
    const SORT: Sort;

    /// The parts that its charge is computed from.
    fn charged_parts(&self) -> Value;

    /// Whether those are surely as in `old`.
    fn is_charged_like(&self, _old: &Self) -> bool {
        false
    }

    /// The last moment at which it is charged in full.
    fn charged_until(&self) -> Option<Timestamp> {
        None
    }
}

impl Charged for PodView {
    const SORT: Sort = Sort::Pod;

    fn charged_parts(&self) -> Value {
        let meta = &self.metadata;
        let metadata = json!({"uid": meta.uid, "deletionTimestamp": meta.deletion_timestamp,
            "deletionGracePeriodSeconds": meta.deletion_grace_period_seconds});
        json!({"metadata": metadata, "spec": self.spec, "status": {"phase": phase_of(self)}})
    }

    fn is_charged_like(&self, old: &Self) -> bool {
        is_finished(self) == is_finished(old)
            && self.charged_until() == old.charged_until()
            && self.spec == old.spec
    }

    fn charged_until(&self) -> Option<Timestamp> {
        let grace = SignedDuration::from_secs(self.metadata.deletion_grace_period_seconds?);
        self.metadata.deletion_timestamp.as_ref()?.0.checked_add(grace).ok()
    }
}

impl Charged for Service {
    const SORT: Sort = Sort::Service;

    fn charged_parts(&self) -> Value {
        json!({"spec": self.spec})
    }
}

impl Charged for PersistentVolumeClaim {
    const SORT: Sort = Sort::Claim;

    fn charged_parts(&self) -> Value {
        value_of(self)
    }
}

pub(super) fn value_of(object: &impl Serialize) -> Value {
    serde_json::to_value(object).unwrap_or_default()
}

/// Returns whether the namespace needs a sync.
pub(super) fn record_change<K: Charged>(ledger: &mut Ledger, change: &ObjectChange<K>) -> bool {
    if !ledger.charges.contains_key(&K::SORT) {
        return false;
    }
    match (&change.old, &change.new) {
        (Some(old), Some(new)) if new.is_charged_like(old) => false,
        (_, Some(new)) => record(ledger, &**new),
        (_, None) => {
            let uid = change.latest().uid().unwrap_or_default();
            ledger.terminating.remove(&uid);
            ledger.record(&K::SORT, &uid, None, 0)
        }
    }
}

/// Records the cached state of one object. It is read under the lock, so it is never older than what
/// the watch's handler has recorded.
pub(super) fn refresh<K: Charged>(ledger: &Mutex<Ledger>, cache: &Cache<K>, key: &Key) {
    let mut ledger = ledger.lock();
    if let Some(object) = cache.get(key) {
        record(&mut ledger, &*object);
    }
}

fn record<K: Charged>(ledger: &mut Ledger, object: &K) -> bool {
    let (uid, now) = (object.uid().unwrap_or_default(), now());
    let until = object.charged_until().filter(|until| now <= *until);
    match until {
        Some(until) => ledger.terminating.insert(uid.clone(), (object.name_any(), until)),
        None => ledger.terminating.remove(&uid),
    };
    let charge = Charge::of("", &K::plural(&()), &object.charged_parts(), now);
    ledger.record(&K::SORT, &uid, Some(charge), version_of(object.meta())) || until.is_some()
}

/// Records all ResourceClaims of a namespace. As in admission, their devices also count as the extended
/// resources of their `classes`, unless their pod is charged for them.
pub(super) fn record_resource_claims(
    ledger: &Mutex<Ledger>,
    claims: &[Arc<ResourceClaim>],
    classes: &[Value],
    pods: &Cache<PodView>,
) {
    let (sort, values): (_, Vec<_>) =
        (Sort::ResourceClaim, claims.iter().map(|claim| value_of(&**claim)).collect());
    let mut gone: BTreeSet<String> =
        ledger.lock().charges.entry(sort.clone()).or_default().keys().cloned().collect();
    for (claim, value) in claims.iter().zip(&values) {
        let (uid, namespace) = (claim.uid().unwrap_or_default(), Key::of(&**claim).namespace);
        let owner = extended_claim_owner(value).and_then(|it| it["name"].as_str());
        let pod = owner.and_then(|name| pods.get(&Key::new(namespace, name)));
        let pod = pod.map(|pod| pod.charged_parts());
        let charge = Charge::of_resource_claim(value, classes, &values, pod.as_ref(), now());
        // Only its creation was charged.
        let version = if gone.remove(&uid) { 0 } else { version_of(&claim.metadata) };
        ledger.lock().record(&sort, &uid, Some(charge), version);
    }
    for uid in gone {
        ledger.lock().record(&sort, &uid, None, 0);
    }
}
