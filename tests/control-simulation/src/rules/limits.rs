//! ROOM and BUDGET: no node or PodDisruptionBudget is overrun.

use std::time::Duration;

use super::ensure;
use crate::machine::now;
use crate::object::{Object, number};
use crate::state::{Change, Objects};

/// For how long after an outage commits may still be slow.
const RECOVERY: Duration = Duration::from_secs(15);
/// For how long a budget's status may not know that a pod has failed.
const STATUS_LAG_MAX: Duration = Duration::from_secs(90);

#[derive(Default)]
pub(crate) struct Limits {
    slow_until: Duration,
    /// Where and when pods became unhealthy without an eviction.
    losses: Vec<(String, Duration)>,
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
