//! Computes a pod's status from the runtime's and the worker's state, as a pure function.
//!
//! The phase stays Pending while any container has never run, even if others are running.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{
    Container as ApiContainer, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, HostIP, Pod, PodCondition, PodIP, PodStatus,
};
use k8s_openapi::jiff::Timestamp;

use super::plan::{Policy, View, current_sandbox, runs_again};
use super::{Waiting, resources};
use crate::ephemeral::ephemeral_containers;
use crate::node::addresses;
use crate::pod_manager::reported::Reported;
use crate::pod_spec::{app_containers, init_containers, is_sidecar};
pub use crate::pod_state::is_ready;
use crate::runtime::{Container, RunState};
use crate::time::{from_nanos, time};

/// What a status needs beside the plan's view.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The node's address.
    pub node_ip: IpAddr,
    /// The runtime's name.
    pub runtime: &'a str,
    /// Containers that wait, with the reason.
    pub waiting: &'a BTreeMap<String, Waiting>,
    /// Termination messages read from files, by container id.
    pub messages: &'a BTreeMap<String, String>,
    /// Now.
    pub now: Timestamp,
    /// The pod is being stopped: nothing is started again.
    pub stopping: bool,
}

/// The pod's status as it is now. `reported` is the previous one.
pub(super) fn compute(reported: Reported<'_>, view: View<'_>, context: Context<'_>) -> PodStatus {
    let unreported = PodStatus::default();
    let before = reported.status().unwrap_or(&unreported);
    let init =
        statuses(view, context, init_containers(view.pod), before.init_container_statuses.as_ref());
    let apps =
        statuses(view, context, app_containers(view.pod), before.container_statuses.as_ref());
    let ephemeral = ephemeral_containers(view.pod);
    let mut ephemeral =
        statuses(view, context, &ephemeral, before.ephemeral_container_statuses.as_ref());
    for it in &mut ephemeral {
        // Ephemeral containers are never ready.
        (it.ready, it.started) = (false, None);
    }
    let phase = phase(view, &init, &apps, before.phase.as_deref());
    let host_network =
        view.pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or_default();
    let ips: Vec<String> = match current_sandbox(view) {
        _ if host_network => vec![context.node_ip.to_string()],
        Some(sandbox) => addresses::in_order(&sandbox.ips, context.node_ip),
        // A finished pod keeps showing the address it had.
        None => before.pod_ips.iter().flatten().map(|it| it.ip.clone()).collect(),
    };
    let (generation, host_ip) = (view.pod.metadata.generation, context.node_ip.to_string());
    PodStatus {
        conditions: Some(conditions(reported, view, context, &phase, &init, &apps)),
        container_statuses: Some(apps),
        init_container_statuses: (!init.is_empty()).then_some(init),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        host_ip: Some(host_ip.clone()),
        host_ips: Some(vec![HostIP { ip: host_ip }]),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect()),
        observed_generation: generation,
        phase: Some(phase),
        qos_class: before
            .qos_class
            .clone()
            .or_else(|| Some(resources::qos_class(view.pod).to_owned())),
        start_time: before.start_time.clone().or_else(|| Some(time(context.now))),
        ..PodStatus::default()
    }
}

/// The status of a pod that failed admission.
pub(crate) fn rejected(pod: &Pod, reason: &str, message: &str, now: Timestamp) -> PodStatus {
    let before = pod.status.clone().unwrap_or_default();
    PodStatus {
        phase: Some("Failed".to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        start_time: before.start_time.or_else(|| Some(time(now))),
        qos_class: before.qos_class,
        conditions: before.conditions,
        observed_generation: pod.metadata.generation,
        ..PodStatus::default()
    }
}

fn statuses(
    view: View<'_>,
    context: Context<'_>,
    wanted: &[ApiContainer],
    before: Option<&Vec<ContainerStatus>>,
) -> Vec<ContainerStatus> {
    wanted
        .iter()
        .map(|wanted| {
            let before = before.into_iter().flatten().find(|it| it.name == wanted.name);
            let mut status = container(view, context, wanted, before);
            let running =
                view.observed.latest(&wanted.name).filter(|it| it.state == RunState::Running);
            super::resize::describe(
                &mut status,
                wanted,
                running.map(|it| it.id.as_str()),
                view.local,
            );
            status
        })
        .collect()
}

fn container(
    view: View<'_>,
    context: Context<'_>,
    wanted: &ApiContainer,
    before: Option<&ContainerStatus>,
) -> ContainerStatus {
    let latest = view.observed.latest(&wanted.name);
    let earlier = view
        .observed
        .all(&wanted.name)
        .skip(1)
        .find(|it| it.state == RunState::Exited)
        .map(|it| terminated(it, context));
    // The run before the latest is removed as soon as the latest has exited.
    let is_same_run =
        |it: &&ContainerStatus| latest.is_some_and(|run| run.attempt as i32 == it.restart_count);
    let earlier = earlier.or_else(|| before.filter(is_same_run)?.last_state.clone());
    let mut status = ContainerStatus {
        name: wanted.name.clone(),
        image: wanted.image.clone().unwrap_or_default(),
        last_state: Some(earlier.clone().unwrap_or_default()),
        started: Some(false),
        volume_mounts: super::confinement::mount_statuses(wanted, view.local),
        ..ContainerStatus::default()
    };
    let Some(latest) = latest else {
        // Removed already by a stop that the status does not show yet: it stays as it was.
        if let Some(before) = before.filter(|_| context.stopping) {
            return ended_unseen(before);
        }
        status.state = Some(waiting(default_waiting(view, context, wanted)));
        return status;
    };
    status.restart_count = latest.attempt as i32;
    status.container_id = Some(format!("{}://{}", context.runtime, latest.id));
    status.image_id.clone_from(&latest.image_id);
    let is_plain_init =
        init_containers(view.pod).iter().any(|it| it.name == wanted.name && !is_sidecar(it));
    match latest.state {
        RunState::Running => {
            status.started = Some(view.local.is_started(wanted, &latest.id));
            status.ready = !is_plain_init && view.local.is_ready(wanted, &latest.id);
            status.state = Some(ContainerState {
                running: Some(ContainerStateRunning {
                    started_at: from_nanos(latest.started_at).map(time),
                }),
                ..ContainerState::default()
            });
        }
        RunState::Exited => {
            let state = terminated(latest, context);
            // A successful init container counts as ready.
            status.ready = latest.exit_code == 0 && is_plain_init;
            // An exited container shows as waiting only if it will be restarted.
            match awaited_restart(view, context, wanted, latest) {
                Some(why) => {
                    status.last_state = Some(state);
                    status.state = Some(waiting(why));
                }
                None => status.state = Some(state),
            }
        }
        RunState::Created | RunState::Unknown => {
            status.state = Some(waiting(default_waiting(view, context, wanted)));
        }
    }
    status
}

/// Why a container whose run has ended is shown as waiting, if it is.
fn awaited_restart(
    view: View<'_>,
    context: Context<'_>,
    wanted: &ApiContainer,
    run: &Container,
) -> Option<Waiting> {
    if context.stopping {
        return None;
    }
    if runs_again(view.pod, wanted, run.exit_code) {
        return context.waiting.get(&wanted.name).cloned();
    }
    // Once shown as terminated with this exit code, the API server would not let it run again.
    view.local.to_restart.contains(&run.id).then(|| default_waiting(view, context, wanted))
}

/// The last known status of a container the runtime no longer knows.
fn ended_unseen(before: &ContainerStatus) -> ContainerStatus {
    let mut status = before.clone();
    status.ready = false;
    status.started = Some(false);
    if status.container_id.is_some() {
        end_unseen(&mut status);
    }
    status
}

/// Marks a container whose exit was not observed as `ContainerStatusUnknown`.
fn end_unseen(status: &mut ContainerStatus) {
    if status.state.as_ref().is_some_and(|it| it.terminated.is_some()) {
        return;
    }
    status.state = Some(ContainerState { terminated: Some(unseen_end()), ..Default::default() });
}

pub(super) fn unseen_end() -> ContainerStateTerminated {
    ContainerStateTerminated {
        exit_code: 137,
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        ..ContainerStateTerminated::default()
    }
}

fn default_waiting(view: View<'_>, context: Context<'_>, wanted: &ApiContainer) -> Waiting {
    if let Some(why) = context.waiting.get(&wanted.name) {
        return why.clone();
    }
    let is_init = init_containers(view.pod).iter().any(|it| it.name == wanted.name);
    let reason = if !is_init && init_containers(view.pod).is_empty() {
        "ContainerCreating"
    } else {
        "PodInitializing"
    };
    Waiting { reason: reason.to_owned(), message: String::new() }
}

fn waiting(why: Waiting) -> ContainerState {
    ContainerState {
        waiting: Some(ContainerStateWaiting {
            reason: Some(why.reason),
            message: (!why.message.is_empty()).then_some(why.message),
        }),
        ..ContainerState::default()
    }
}

fn terminated(container: &Container, context: Context<'_>) -> ContainerState {
    let message = context.messages.get(&container.id).or(Some(&container.message));
    ContainerState {
        terminated: Some(ContainerStateTerminated {
            container_id: Some(format!("{}://{}", context.runtime, container.id)),
            exit_code: container.exit_code,
            reason: Some(container.reason.clone()).filter(|it| !it.is_empty()),
            message: message.filter(|it| !it.is_empty()).cloned(),
            started_at: from_nanos(container.started_at).map(time),
            finished_at: from_nanos(container.finished_at).map(time),
            ..ContainerStateTerminated::default()
        }),
        ..ContainerState::default()
    }
}

/// The exit code of the current state, or of the last one while waiting for a restart.
fn exit_code(status: &ContainerStatus) -> Option<i32> {
    let ended = |state: &Option<ContainerState>| {
        state.as_ref().and_then(|it| it.terminated.as_ref()).map(|it| it.exit_code)
    };
    ended(&status.state).or_else(|| ended(&status.last_state))
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|it| it.running.is_some())
}

fn phase(
    view: View<'_>,
    init: &[ContainerStatus],
    apps: &[ContainerStatus],
    before: Option<&str>,
) -> String {
    // Terminal phases are final.
    if let Some(end @ ("Succeeded" | "Failed")) = before {
        return end.to_owned();
    }
    let policy = Policy::of(view.pod);
    // The pod is not terminal while anything runs, such as a sidecar that is being stopped.
    let lingers = view.observed.containers.iter().any(|it| it.state == RunState::Running);
    let mut waits_for_init = false;
    for (wanted, status) in init_containers(view.pod).iter().zip(init) {
        let done = if is_sidecar(wanted) {
            status.started == Some(true) || exit_code(status).is_some()
        } else {
            !is_running(status) && exit_code(status) == Some(0)
        };
        if !is_sidecar(wanted)
            && !is_running(status)
            && exit_code(status)
                .is_some_and(|code| code != 0 && !runs_again(view.pod, wanted, code))
        {
            return if lingers { "Pending" } else { "Failed" }.to_owned();
        }
        waits_for_init |= !done;
    }
    let running = apps.iter().filter(|it| is_running(it)).count();
    let never_ran = apps.iter().filter(|it| !is_running(it) && exit_code(it).is_none()).count();
    let ended: Vec<i32> = apps.iter().filter(|it| !is_running(it)).filter_map(exit_code).collect();
    let some_app_ran = running > 0 || !ended.is_empty();
    if (waits_for_init && !some_app_ran) || never_ran > 0 {
        return "Pending".to_owned();
    }
    let restarts = app_containers(view.pod).iter().zip(apps).any(|(wanted, status)| {
        let latest = view.observed.latest(&wanted.name);
        latest.is_some_and(|run| view.local.to_restart.contains(&run.id))
            || exit_code(status).is_some_and(|code| policy.restarts_container(wanted, code))
    });
    let phase = if running > 0 || restarts || (lingers && !ended.is_empty()) {
        "Running"
    } else if ended.is_empty() {
        "Pending"
    } else if ended.iter().all(|code| *code == 0) {
        "Succeeded"
    } else {
        "Failed"
    };
    phase.to_owned()
}

/// Makes the status terminal after all containers were stopped for a deletion or a deadline. Every
/// container that may have run gets a terminated state.
pub fn end(pod: &Pod, status: &mut PodStatus) {
    let has_begun = |it: &ContainerStatus| {
        let waits = it.state.as_ref().is_none_or(|it| it.waiting.is_some());
        !waits || it.last_state.as_ref().is_some_and(|it| it.terminated.is_some())
    };
    let apps = status.container_statuses.get_or_insert_default();
    let init = status.init_container_statuses.as_deref_mut().unwrap_or_default();
    let initialized = init_containers(pod).is_empty()
        || apps.iter().any(has_begun)
        || init.last().is_some_and(|it| exit_code(it) == Some(0));
    if initialized {
        apps.iter_mut().for_each(end_unseen);
    }
    // Those after the last that began have never run; the first is always taken to have begun.
    let begun = init.iter().rposition(has_begun).map_or(1, |last| last + 1);
    init.iter_mut().take(begun).for_each(end_unseen);
    let succeeded = apps.iter().all(|it| {
        let end = it.state.as_ref().and_then(|it| it.terminated.as_ref());
        end.is_some_and(|it| it.exit_code == 0)
    });
    status.phase = Some(if succeeded { "Succeeded" } else { "Failed" }.to_owned());
}

fn conditions(
    reported: Reported<'_>,
    view: View<'_>,
    context: Context<'_>,
    phase: &str,
    init: &[ContainerStatus],
    apps: &[ContainerStatus],
) -> Vec<PodCondition> {
    let condition = |kind: &str, verdict: Verdict| {
        let status = if verdict.is_none() { "True" } else { "False" };
        let since = reported
            .condition(kind)
            .filter(|old| old.status == status)
            .and_then(|old| old.last_transition_time.clone())
            .unwrap_or_else(|| time(context.now));
        let (reason, message) = verdict.unwrap_or_default();
        PodCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: (!reason.is_empty()).then_some(reason),
            message: (!message.is_empty()).then_some(message),
            last_transition_time: Some(since),
            observed_generation: view.pod.metadata.generation,
            ..PodCondition::default()
        }
    };
    let containers_ready = unready(phase, init, apps, view);
    let ready = containers_ready.clone().or_else(|| gates(view.pod, reported));
    // The sandbox of an ended pod is about to be stopped, and no status may follow this one.
    let is_down = current_sandbox(view).is_none() || matches!(phase, "Succeeded" | "Failed");
    let sandbox = is_down.then(|| (String::new(), String::new()));
    let mut list = vec![
        condition("PodReadyToStartContainers", sandbox),
        condition("Initialized", uninitialized(view, phase, init, apps)),
        condition("Ready", ready),
        condition("ContainersReady", containers_ready),
        condition("PodScheduled", None),
    ];
    if list[1].reason.is_none() && phase == "Succeeded" {
        list[1].reason = Some("PodCompleted".to_owned());
    }
    list
}

/// The reason and message if the condition is false.
type Verdict = Option<(String, String)>;

fn unready(
    phase: &str,
    init: &[ContainerStatus],
    apps: &[ContainerStatus],
    view: View<'_>,
) -> Verdict {
    match phase {
        "Succeeded" => return Some(("PodCompleted".to_owned(), String::new())),
        "Failed" => return Some(("PodFailed".to_owned(), String::new())),
        _ => {}
    }
    let init = init_containers(view.pod).iter().zip(init);
    let sidecars = init.filter(|(wanted, _)| is_sidecar(wanted)).map(|(_, status)| status);
    let unready: Vec<&str> =
        sidecars.chain(apps).filter(|it| !it.ready).map(|it| it.name.as_str()).collect();
    (!unready.is_empty()).then(|| {
        let message = format!("containers with unready status: [{}]", unready.join(" "));
        ("ContainersNotReady".to_owned(), message)
    })
}

/// `readinessGates`: conditions others set, which must hold, too.
fn gates(pod: &Pod, reported: Reported<'_>) -> Verdict {
    let gates = pod.spec.as_ref().and_then(|spec| spec.readiness_gates.as_ref());
    let problems: Vec<String> = gates
        .into_iter()
        .flatten()
        .filter_map(|gate| match reported.condition(&gate.condition_type) {
            None => Some(format!(
                "corresponding condition of pod readiness gate {:?} does not exist.",
                gate.condition_type
            )),
            Some(it) if it.status != "True" => Some(format!(
                "the status of pod readiness gate {:?} is not \"True\", but {}",
                gate.condition_type, it.status
            )),
            Some(_) => None,
        })
        .collect();
    (!problems.is_empty()).then(|| ("ReadinessGatesNotReady".to_owned(), problems.join(", ")))
}

fn uninitialized(
    view: View<'_>,
    phase: &str,
    init: &[ContainerStatus],
    apps: &[ContainerStatus],
) -> Verdict {
    if phase == "Succeeded" || apps.iter().any(|it| it.container_id.is_some()) {
        return None;
    }
    let incomplete: Vec<&str> = init_containers(view.pod)
        .iter()
        .zip(init)
        .filter(
            |(wanted, status)| {
                if is_sidecar(wanted) { status.started != Some(true) } else { !status.ready }
            },
        )
        .map(|(wanted, _)| wanted.name.as_str())
        .collect();
    (!incomplete.is_empty()).then(|| {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        ("ContainersNotInitialized".to_owned(), message)
    })
}

#[cfg(test)]
#[path = "status_tests.rs"]
mod tests;
