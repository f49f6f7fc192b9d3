//! QUOTA: no ResourceQuota is exceeded, and none releases the usage of an object that is still there.

use std::collections::BTreeMap;
use std::time::Duration;

use super::ensure;
use crate::object::{Object, number};
use crate::state::{Change, Objects};

/// The names that the themes' quotas limit, with their kinds. No theme lowers a limit.
pub(super) const LIMITED: [(&str, &str); 4] = [
    ("pods", "Pod"),
    ("services", "Service"),
    ("count/secrets", "Secret"),
    ("configmaps", "ConfigMap"),
];
/// How long an object takes from its admission to the store, without an outage.
const COMMIT_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Quotas {
    /// By uid of the quota, and kind.
    states: BTreeMap<(String, &'static str), State>,
    /// When the grace period of each terminating pod ends, by uid.
    grace_ends: BTreeMap<String, Duration>,
    /// How often a new object took the last room of a quota that was checked.
    pub(crate) fills: usize,
}

#[derive(Default)]
struct State {
    /// When its first count was stored.
    counted: Option<Duration>,
    /// Whether it was counted while a charged object may have been long on its way to the store.
    is_inexact: bool,
    /// The objects that were admitted before it was in force, unless the first count has missed none.
    uncharged: i64,
}

/// The usage of objects that are not terminating pods.
pub(super) fn usage(objects: &Objects, kind: &str, namespace: &str) -> i64 {
    objects
        .within(kind, namespace)
        .filter(|it| kind != "Pod" || !it.has_ended() && !it.is_deleting())
        .count() as i64
}

/// Whether a quota has no room for another pod.
pub(super) fn is_full(objects: &Objects, namespace: &str) -> bool {
    let mut quotas = objects.within("ResourceQuota", namespace);
    quotas.any(|it| usage(objects, "Pod", namespace) >= number(&it["spec"]["hard"]["pods"]))
}

impl Quotas {
    /// `is_slow` if commits may take longer than a quota waits for them.
    pub(super) fn check(&mut self, objects: &Objects, change: &Change, is_slow: bool) {
        let object = change.object();
        if object.kind == "Pod" && object.is_deleting() {
            let grace = number(&object["metadata"]["deletionGracePeriodSeconds"]);
            let end = change.at + Duration::from_secs(grace.unsigned_abs());
            let known = self.grace_ends.entry(object.uid.clone()).or_insert(end);
            *known = end.min(*known);
        }
        for (name, kind) in LIMITED {
            if object.kind == "ResourceQuota" {
                self.check_status(objects, change, (name, kind), is_slow);
            } else if object.kind == kind && change.old.is_none() {
                for quota in objects.within("ResourceQuota", &object.namespace) {
                    self.check_room(objects, change, quota, (name, kind));
                }
            }
        }
    }

    /// The usage with the pods that are in their grace period.
    fn charged(&self, objects: &Objects, change: &Change, kind: &str) -> i64 {
        let namespace = &change.object().namespace;
        let terminating = objects.within(kind, namespace).filter(|it| {
            !it.has_ended() && self.grace_ends.get(&it.uid).is_some_and(|end| change.at < *end)
        });
        usage(objects, kind, namespace) + terminating.count() as i64
    }

    fn check_status(
        &mut self,
        objects: &Objects,
        change: &Change,
        (name, kind): (&str, &'static str),
        is_slow: bool,
    ) {
        let used = |quota: Option<&Object>| quota?["status"]["used"].get(name).map(number);
        let (before, Some(after)) = (used(change.old.as_deref()), used(change.new.as_deref()))
        else {
            return;
        };
        if before.is_some_and(|before| after >= before) {
            return;
        }
        let (quota, charged) = (change.object(), self.charged(objects, change, kind));
        let state = self.states.entry((quota.uid.clone(), kind)).or_default();
        state.is_inexact |= is_slow;
        if before.is_some() {
            let holds = state.is_inexact || after + state.uncharged >= charged;
            ensure!(holds, "QUOTA", "{quota} has released {name} down to {after} of {charged}");
        } else {
            state.counted = Some(change.at);
            if after >= charged {
                state.uncharged = 0;
            }
        }
    }

    fn check_room(
        &mut self,
        objects: &Objects,
        change: &Change,
        quota: &Object,
        (name, kind): (&str, &'static str),
    ) {
        let (object, charged) = (change.object(), self.charged(objects, change, kind));
        let state = self.states.entry((quota.uid.clone(), kind)).or_default();
        if state.counted.is_none_or(|counted| change.at < counted + COMMIT_MAX) {
            state.uncharged += 1;
        } else if !state.is_inexact {
            let most = number(&quota["status"]["hard"][name]) + state.uncharged;
            ensure!(charged <= most, "QUOTA", "{object} is number {charged} under {quota}");
            self.fills += usize::from(charged == most);
        }
    }
}
