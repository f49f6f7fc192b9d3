//! In-place resize (KEP-1287) and the pod cgroup.
//!
//! Resources pass through three stages: *desired* (the spec in the API), *allocated* (accepted by
//! the dispatcher; workers only ever see this spec) and *actuated* (in force in the kernel and
//! shown in the status). A restarted agent recovers the last two from the pod's status.

use std::sync::Arc;

use anyhow::anyhow;
use k8s_openapi::api::core::v1::{
    Container as ApiContainer, ContainerStatus, Pod, PodCondition, PodStatus, ResourceRequirements,
};

use super::admit::Rejection;
use super::{Local, Shared, resources};
use crate::cgroups::Limits;
use crate::events::EventType;
use crate::pod_manager::reported::{RESIZE_IN_PROGRESS, RESIZE_PENDING, Reported};
use crate::pod_spec::{all_containers, effective, pod_level};
use crate::runtime::{Observed, RunState};
use crate::stats::cgroup::Groups;
use crate::time;

/// The resources that one run of a container has in force.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Actuated {
    declared: ResourceRequirements,
    /// Request and effective limit, which may come from the pod level.
    cpu: (Option<i64>, Option<i64>),
    memory: (Option<i64>, Option<i64>),
}

impl Actuated {
    pub(super) fn of(pod: &Pod, wanted: &ApiContainer) -> Self {
        Self {
            declared: wanted.resources.clone().unwrap_or_default(),
            cpu: effective(pod, wanted, "cpu"),
            memory: effective(pod, wanted, "memory"),
        }
    }
}

/// A worker's progress in applying its pod's resources.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// What was last written to the pod cgroup.
    cgroup: Option<Limits>,
    /// The pod-level resources in force.
    pod_level: Option<ResourceRequirements>,
    /// While a resize is under way: the pod as it was when that was allocated.
    resizing: Option<Arc<Pod>>,
    pub(super) error: Option<String>,
}

/// Whether two versions of a pod ask for different resources.
pub(super) fn differs(one: &Pod, other: &Pod) -> bool {
    let mut pairs = all_containers(one).zip(all_containers(other));
    pod_level(one) != pod_level(other) || pairs.any(|(one, other)| one.resources != other.resources)
}

/// `pod` with the resources of `source`.
pub(super) fn with_resources_of(pod: &Pod, source: &Pod) -> Pod {
    let mut pod = pod.clone();
    let spec = pod.spec.get_or_insert_default();
    spec.resources = pod_level(source).cloned();
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    for (container, source) in containers.zip(all_containers(source)) {
        container.resources.clone_from(&source.resources);
    }
    pod
}

/// `pod` with the resources that its status reports as in force.
pub(super) fn as_reported(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    let (Some(spec), Some(status)) = (&mut pod.spec, &pod.status) else { return pod };
    if spec.resources.is_some() && status.resources.is_some() {
        spec.resources.clone_from(&status.resources);
    }
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let mut all =
            status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        if let Some(it) = all.find(|it| it.name == container.name && it.resources.is_some()) {
            container.resources.clone_from(&it.resources);
        }
    }
    pod
}

/// Whether the run `id` must be replaced because a resource with `RestartContainer` changed.
pub(super) fn needs_restart(pod: &Pod, wanted: &ApiContainer, id: &str, local: &Local) -> bool {
    let Some(actuated) = local.actuated.get(id) else { return false };
    let policies = wanted.resize_policy.iter().flatten();
    policies.filter(|it| it.restart_policy == "RestartContainer").any(|it| {
        let before = if it.resource_name == "cpu" { actuated.cpu } else { actuated.memory };
        before != effective(pod, wanted, &it.resource_name)
    })
}

/// Fills in the resources of a container status; `running` is the id of its running instance.
pub(super) fn describe(
    status: &mut ContainerStatus,
    wanted: &ApiContainer,
    running: Option<&str>,
    local: &Local,
) {
    let allocated = wanted.resources.clone().unwrap_or_default();
    status.allocated_resources.clone_from(&allocated.requests);
    let actuated = running.and_then(|id| local.actuated.get(id));
    status.resources = Some(actuated.map_or(allocated, |it| it.declared.clone()));
}

impl Progress {
    /// Brings the pod cgroup and the running containers to the allocated resources.
    pub(super) async fn actuate(
        &mut self,
        shared: &Shared,
        local: &mut Local,
        pod: &Pod,
        observed: &Observed,
    ) {
        local.actuated.retain(|id, _| observed.containers.iter().any(|it| it.id == *id));
        let mut outdated = Vec::new();
        for (index, wanted) in all_containers(pod).enumerate() {
            let run = observed.latest(&wanted.name).filter(|it| it.state == RunState::Running);
            let Some(run) = run else { continue };
            let actuated = local.actuated.entry(run.id.clone()).or_insert_with(|| {
                let reported = as_reported(pod);
                Actuated::of(&reported, all_containers(&reported).nth(index).unwrap_or(wanted))
            });
            if *actuated != Actuated::of(pod, wanted) {
                outdated.push((wanted, run.id.as_str()));
            }
        }
        let target = resources::pod_limits(pod, &shared.host);
        let cgroup_changes = self.cgroup.as_ref().is_some_and(|it| *it != target);
        if let Some(resizing) = self.resizing.as_mut().filter(|it| differs(it, pod)) {
            *resizing = Arc::new(pod.clone());
        }
        if self.resizing.is_none() && (cgroup_changes || !outdated.is_empty()) {
            self.resizing = Some(Arc::new(pod.clone()));
            shared.events.pod(pod, EventType::Normal, "ResizeStarted", "Pod resize started");
        }
        let result = self.apply_resources(shared, local, pod, &outdated, target).await;
        match &result {
            Ok(true) => {
                self.pod_level = pod_level(pod).cloned();
                if self.resizing.take().is_some() {
                    shared.events.pod(
                        pod,
                        EventType::Normal,
                        "ResizeCompleted",
                        "Pod resize completed",
                    );
                }
            }
            Err(error) if self.error.is_none() => {
                let reason = if self.resizing.is_some() {
                    "ResizeError"
                } else {
                    "FailedCreatePodContainer"
                };
                shared.events.pod(pod, EventType::Warning, reason, error.to_string());
            }
            _ => {}
        }
        self.error = result.err().map(|error| error.to_string());
    }

    /// Returns false if a container still has to be restarted, which the plan does.
    async fn apply_resources(
        &mut self,
        shared: &Shared,
        local: &mut Local,
        pod: &Pod,
        outdated: &[(&ApiContainer, &str)],
        target: Limits,
    ) -> anyhow::Result<bool> {
        let group = resources::cgroup(&shared.node.cgroup, pod);
        if !outdated.is_empty() {
            // Until all containers are resized the pod cgroup must fit both their old and new limits.
            let current = self.cgroup.clone().unwrap_or_default();
            let wider = |a: Option<i64>, b: Option<i64>| Some(a?.max(b?));
            let cpu_quota = wider(current.cpu_quota, target.cpu_quota);
            let memory_bytes = wider(current.memory_bytes, target.memory_bytes);
            let memory_high = wider(current.memory_high, target.memory_high);
            let both = Limits { cpu_quota, memory_bytes, memory_high, ..target.clone() };
            self.set_cgroup(shared, &group, both).await?;
        }
        let mut is_complete = true;
        for (wanted, id) in outdated {
            if needs_restart(pod, wanted, id, local) {
                is_complete = false;
                continue;
            }
            let actuated = Actuated::of(pod, wanted);
            let what = format!("container {:?}", wanted.name);
            for own in crate::cgroup_names::of_container(&group, id) {
                check_usage(&own, actuated.memory.1, &what)?;
            }
            let limits = resources::limits(pod, wanted, shared.host.machine.memory_bytes as i64);
            shared.runtime.update_container(id, &limits).await?;
            let files = resources::memory_qos(pod, wanted, &shared.host);
            if !files.is_empty() {
                let (host, own) =
                    (shared.host.clone(), crate::cgroup_names::of_container(&group, id));
                let write =
                    move || own.iter().try_for_each(|it| host.cgroups.update_memory(it, &files));
                crate::volume::blocking(write).await?;
            }
            local.actuated.insert((*id).to_owned(), actuated);
        }
        if is_complete {
            if self.resizing.is_some() {
                check_usage(&group, target.memory_bytes, "pod")?;
            }
            self.set_cgroup(shared, &group, target).await?;
        }
        Ok(is_complete)
    }

    async fn set_cgroup(
        &mut self,
        shared: &Shared,
        group: &str,
        limits: Limits,
    ) -> anyhow::Result<()> {
        if shared.volumes.is_some() && self.cgroup.as_ref() != Some(&limits) {
            let (host, group, limits) = (shared.host.clone(), group.to_owned(), limits.clone());
            // Lowering a memory limit blocks while the kernel reclaims pages.
            crate::volume::blocking(move || host.cgroups.apply(&group, &limits)).await?;
        }
        self.cgroup = Some(limits);
        Ok(())
    }

    /// Adds the resize conditions and pod-level resources to the status computed for `pod`.
    pub(super) fn describe(
        &self,
        pod: &Pod,
        reported: Reported<'_>,
        pending: Option<Rejection>,
        status: &mut PodStatus,
    ) {
        status.resources.clone_from(&self.pod_level);
        status.allocated_resources = pod_level(pod).and_then(|it| it.requests.clone());
        let mut add = |kind: &str, of: &Pod, reason: Option<&str>, message: Option<String>| {
            let before = reported.condition(kind);
            let since = before.and_then(|it| it.last_transition_time.clone());
            status.conditions.get_or_insert_default().push(PodCondition {
                type_: kind.to_owned(),
                status: "True".to_owned(),
                reason: reason.map(str::to_owned),
                message,
                last_transition_time: since.or_else(|| Some(time::time(time::now()))),
                observed_generation: of.metadata.generation,
                ..PodCondition::default()
            });
        };
        if let Some((reason, message)) = pending {
            add(RESIZE_PENDING, pod, Some(reason), Some(message));
        }
        if let Some(resizing) = &self.resizing {
            let reason = self.error.as_ref().map(|_| "Error");
            add(RESIZE_IN_PROGRESS, resizing, reason, self.error.clone());
        }
    }
}

/// Refuses a memory limit that would get the cgroup's processes OOM-killed right away.
fn check_usage(group: &str, limit: Option<i64>, what: &str) -> anyhow::Result<()> {
    let used = Groups::default().usage(group).map_or(0, |it| it.working_set_bytes as i64);
    match limit {
        // The usage is left out: a message that changes would be written to the API on each retry.
        Some(limit) if limit < used => Err(anyhow!(
            "cannot decrease memory limits: attempting to set {what} memory limit ({limit}) below current usage"
        )),
        _ => Ok(()),
    }
}
