//! ROOM, QUOTA and BUDGET: no node, ResourceQuota or PodDisruptionBudget is overrun.

use std::collections::BTreeSet;
use std::time::Duration;

use super::ensure;
use crate::machine::now;
use crate::object::{Object, number};
use crate::state::{Change, Objects};

/// The names that the themes' quotas limit, with their kinds.
pub(super) const LIMITED: [(&str, &str); 4] = [
    ("pods", "Pod"),
    ("services", "Service"),
    ("count/secrets", "Secret"),
    ("configmaps", "ConfigMap"),
];
/// For how long after an outage commits may still be slow.
const RECOVERY: Duration = Duration::from_secs(15);
/// For how long a budget's status may not know that a pod has failed.
const STATUS_LAG_MAX: Duration = Duration::from_secs(90);

#[derive(Default)]
pub(crate) struct Limits {
    slow_until: Duration,
    /// Quotas that were counted while a charged object may have been long on its way to the store.
    inexact: BTreeSet<String>,
    /// The uids of quotas, with the kind of each object that came while they were not in force yet.
    uncharged: Vec<(String, &'static str)>,
    /// Where and when pods became unhealthy without an eviction.
    losses: Vec<(String, Duration)>,
}

pub(super) fn usage(objects: &Objects, kind: &str, namespace: &str) -> i64 {
    // A deleted pod stops counting when its grace period ends.
    objects
        .within(kind, namespace)
        .filter(|it| kind != "Pod" || !it.has_ended() && !it.is_deleting())
        .count() as i64
}

pub(super) fn is_healthy(pod: &Object) -> bool {
    pod.is("Ready") && !pod.is_deleting()
}

impl Limits {
    pub(crate) fn commits_are_slow_for(&mut self, span: Duration) {
        self.slow_until = self.slow_until.max(now() + span + RECOVERY);
    }

    pub(crate) fn was_slow_after(&self, time: Duration) -> bool {
        time < self.slow_until
    }

    pub(super) fn check(&mut self, objects: &Objects, change: &Change) {
        self.check_quotas(objects, change);
        let pod = change.object();
        if pod.kind != "Pod" {
            return;
        }
        if change.makes(|it| !it.node().is_empty())
            && pod.cpus() > 0
            && let Some(node) = objects.get("Node", "", pod.node())
        {
            let (requested, room) = (
                objects.pods_on(pod.node()).map(|it| it.cpus()).sum::<i64>(),
                number(&node["status"]["allocatable"]["cpu"]),
            );
            ensure!(
                requested <= room || room == 0,
                "ROOM",
                "with {pod}, {requested} CPUs of {node} are requested"
            );
        }
        if change.old.as_deref().is_some_and(is_healthy)
            && !change.new.as_deref().is_some_and(is_healthy)
        {
            if change.begins_deletion()
                && pod.condition("DisruptionTarget")["reason"] == "EvictionByEvictionAPI"
            {
                self.check_budgets(objects, pod);
            } else {
                self.losses.push((pod.namespace.clone(), change.at));
            }
        }
    }

    fn check_quotas(&mut self, objects: &Objects, change: &Change) {
        let object = change.object();
        for (name, kind) in LIMITED {
            if object.kind == "ResourceQuota" && change.at < self.slow_until {
                let before = change.old.as_ref().and_then(|it| it["status"]["used"].get(name));
                if before.is_none_or(|it| number(&object["status"]["used"][name]) < number(it)) {
                    self.inexact.insert(object.uid.clone());
                }
            }
            if object.kind == "ResourceQuota"
                && change.makes(|it| it["status"]["used"].get(name).is_some())
                && number(&object["status"]["used"][name])
                    >= usage(objects, kind, &object.namespace)
            {
                // The first count has missed nothing.
                self.uncharged.retain(|it| it.0 != object.uid || it.1 != kind);
            }
            if object.kind != kind || change.old.is_some() {
                continue;
            }
            for quota in objects
                .within("ResourceQuota", &object.namespace)
                .filter(|it| !self.inexact.contains(&it.uid))
            {
                let (used, hard) =
                    (usage(objects, kind, &object.namespace), quota["status"]["hard"].get(name));
                let place = (quota.uid.clone(), kind);
                let uncharged = self.uncharged.iter().filter(|it| **it == place).count() as i64;
                self.uncharged.extend(hard.is_none().then_some(place));
                ensure!(
                    hard.is_none_or(|it| used - uncharged <= number(it)),
                    "QUOTA",
                    "{object} is number {used} under {quota}"
                );
            }
        }
    }

    fn check_budgets(&self, objects: &Objects, evicted: &Object) {
        let namespace = &evicted.namespace;
        let healthy = objects.within("Pod", namespace).filter(|it| is_healthy(it)).count();
        let lost = self
            .losses
            .iter()
            .filter(|it| it.0 == *namespace && now() < it.1 + STATUS_LAG_MAX)
            .count();
        for budget in objects.within("PodDisruptionBudget", namespace) {
            let least = number(&budget["spec"]["minAvailable"]) as usize;
            ensure!(
                healthy + lost >= least,
                "BUDGET",
                "the eviction of {evicted} leaves {healthy} pods of {budget}"
            );
        }
    }
}
