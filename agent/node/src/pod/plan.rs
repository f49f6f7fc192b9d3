//! Computes a pod's next actions as a pure function, like the kubelet's `computePodActions`.
//!
//! The worker observes the runtime and plans again after the steps, so no step depends on another's
//! result.
// Differs from Kubernetes: a container that a probe killed is restarted even if it exits with 0 and a
// back-off is due.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod};
pub(crate) use kijabi_client::pods::has_ended;

use super::backoff::{Millis, left};
use super::{Local, Waiting};
use crate::ephemeral::ephemeral_containers;
use crate::pod_spec::{app_containers, init_containers, is_sidecar};
use crate::runtime::{Container, Observed, RunState, Sandbox};

/// The annotation with the hash of a container's spec.
pub(crate) const HASH: &str = "io.kubernetes.container.hash";

/// One action on the runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncStep {
    /// Create a sandbox.
    RunSandbox {
        /// Its number, from 0.
        attempt: u32,
    },
    /// Stop a sandbox's containers gracefully, and then the sandbox.
    StopSandbox {
        /// The sandbox's ID.
        id: String,
    },
    /// Remove a stopped sandbox.
    RemoveSandbox {
        /// The sandbox's ID.
        id: String,
    },
    /// Create and start a container.
    Start {
        /// Its name in the pod.
        name: String,
        /// Its restart count.
        attempt: u32,
        /// When the run before ended, if there was one: the start counts against the back-off.
        after: Option<Millis>,
    },
    /// Stop a container.
    Kill {
        /// The container's ID.
        id: String,
        /// Its name in the pod.
        name: String,
        /// The event's text.
        message: String,
    },
    /// Remove an exited container.
    RemoveContainer {
        /// The container's ID.
        id: String,
    },
}

/// The actions of one sync, and when the next is due.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// In order; the first that fails ends the round.
    pub steps: Vec<SyncStep>,
    /// Containers that wait for their back-off, with what their status shows.
    pub held: BTreeMap<String, Waiting>,
    /// The earliest end of a back-off.
    pub(crate) wake: Option<Duration>,
    /// The pod has reached `Succeeded` or `Failed`.
    pub finished: bool,
}

/// The inputs of a plan.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The pod as the API has it.
    pub pod: &'a Pod,
    /// Its state in the runtime.
    pub observed: &'a Observed,
    /// What the worker remembers.
    pub local: &'a Local,
    /// Now.
    pub now: Millis,
}

impl View<'_> {
    /// An app container in a sandbox proves that the init containers were done, even if they have
    /// been removed since.
    fn is_initialized(self, sandbox: &Sandbox) -> bool {
        let mut apps = app_containers(self.pod).iter();
        apps.any(|app| self.observed.all(&app.name).any(|it| it.sandbox == sandbox.id))
    }

    /// Whether an exited container is restarted.
    pub(super) fn restarts(self, policy: Policy, wanted: &ApiContainer, run: &Container) -> bool {
        self.local.to_restart.contains(&run.id) || policy.restarts_container(wanted, run.exit_code)
    }
}

/// Whether a container is restarted after a failed liveness or startup probe.
pub(super) fn restarts_unhealthy(pod: &Pod, wanted: &ApiContainer) -> bool {
    wanted.restart_policy.as_deref().map_or(Policy::of(pod), Policy::named) != Policy::Never
}

/// A restart policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Always.
    Always,
    /// If it failed.
    OnFailure,
    /// Never.
    Never,
}

impl Policy {
    /// The pod's policy.
    pub(crate) fn of(pod: &Pod) -> Self {
        let name = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
        Self::named(name.unwrap_or_default())
    }

    /// Whether a container with this exit code is restarted: by its own rules, then its own policy,
    /// then the pod's.
    pub(crate) fn restarts_container(self, wanted: &ApiContainer, exit_code: i32) -> bool {
        let rules = wanted.restart_policy_rules.iter().flatten();
        let applies = rules.filter(|rule| rule.action == "Restart").any(|rule| {
            rule.exit_codes.as_ref().is_some_and(|codes| {
                let listed = codes.values.iter().flatten().any(|code| *code == exit_code);
                listed == (codes.operator == "In")
            })
        });
        let own = wanted.restart_policy.as_deref().map(Self::named);
        applies || own.unwrap_or(self).restarts(exit_code)
    }

    fn named(name: &str) -> Self {
        match name {
            "Never" => Self::Never,
            "OnFailure" => Self::OnFailure,
            _ => Self::Always,
        }
    }

    /// Whether a container with this exit code is restarted.
    pub(crate) fn restarts(self, exit_code: i32) -> bool {
        match self {
            Self::Always => true,
            Self::OnFailure => exit_code != 0,
            Self::Never => false,
        }
    }
}

/// Whether a container whose run ended with this code is started again.
pub(crate) fn runs_again(pod: &Pod, wanted: &ApiContainer, exit_code: i32) -> bool {
    let is_init = init_containers(pod).iter().any(|it| it.name == wanted.name);
    // An init container that did its work is done.
    let is_done = is_init && !is_sidecar(wanted) && exit_code == 0;
    !is_done && Policy::of(pod).restarts_container(wanted, exit_code)
}

/// The plan for a pod that is not terminating.
pub fn plan(view: View<'_>) -> Plan {
    let mut plan = Plan::default();
    if finished(view) {
        plan.finished = true;
        plan.steps = stop_all(view.observed);
        return plan;
    }
    match current_sandbox(view) {
        Some(sandbox) => containers(view, sandbox, &mut plan),
        None => new_sandbox(view, &mut plan),
    }
    collect_garbage(view, &mut plan);
    plan
}

/// The sandbox the pod runs in, if it is up and has an address.
pub(crate) fn current_sandbox(view: View<'_>) -> Option<&Sandbox> {
    let host_network =
        view.pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or_default();
    let newest = view.observed.sandboxes.first()?;
    (newest.ready && (host_network || !newest.ips.is_empty())).then_some(newest)
}

/// Whether the pod is terminal: all containers have exited, or an init container has failed,
/// without a restart to come.
pub(crate) fn finished(view: View<'_>) -> bool {
    let policy = Policy::of(view.pod);
    let ended_for_good = |container: &ApiContainer| {
        let latest = view.observed.latest(&container.name);
        latest
            .is_some_and(|it| it.state == RunState::Exited && !view.restarts(policy, container, it))
    };
    let init_failed = init_containers(view.pod).iter().filter(|it| !is_sidecar(it)).any(|it| {
        let latest = view.observed.latest(&it.name);
        latest.is_some_and(|run| {
            run.state == RunState::Exited
                && run.exit_code != 0
                && !runs_again(view.pod, it, run.exit_code)
        })
    });
    init_failed || app_containers(view.pod).iter().all(ended_for_good)
}

/// A finished pod keeps its dead containers, for their logs; the rest is stopped.
pub(super) fn stop_all(observed: &Observed) -> Vec<SyncStep> {
    let running = || observed.containers.iter().filter(|it| it.state == RunState::Running);
    let live = observed
        .sandboxes
        .iter()
        .filter(|it| it.ready || running().any(|run| run.sandbox == it.id));
    live.map(|it| SyncStep::StopSandbox { id: it.id.clone() }).collect()
}

fn new_sandbox(view: View<'_>, plan: &mut Plan) {
    plan.wake = left(view.local.sandbox_retry_at, view.now);
    // Stop old sandboxes first, since a pod must never have two running. That includes a dead one:
    // after a reboot, only a stop releases its IP.
    for (index, sandbox) in view.observed.sandboxes.iter().enumerate() {
        if sandbox.ready || (index == 0 && plan.wake.is_none()) {
            plan.steps.push(SyncStep::StopSandbox { id: sandbox.id.clone() });
        }
    }
    if plan.wake.is_some() {
        return;
    }
    let attempt = view.observed.sandboxes.first().map_or(0, |newest| newest.attempt + 1);
    plan.steps.push(SyncStep::RunSandbox { attempt });
}

fn containers(view: View<'_>, sandbox: &Sandbox, plan: &mut Plan) {
    if init(view, sandbox, plan) {
        for wanted in app_containers(view.pod) {
            app(view, sandbox, wanted, Policy::of(view.pod), plan);
        }
    }
    // Ephemeral containers do not wait: they may be there to debug the others.
    for wanted in &ephemeral_containers(view.pod) {
        if view.observed.latest(&wanted.name).is_none_or(|it| it.sandbox == sandbox.id) {
            app(view, sandbox, wanted, Policy::Never, plan);
        }
    }
}

/// Plans the init containers. Returns true once the app containers may run.
fn init(view: View<'_>, sandbox: &Sandbox, plan: &mut Plan) -> bool {
    let initialized = view.is_initialized(sandbox);
    // Those before it were done, even if they have been removed since.
    let furthest = init_containers(view.pod)
        .iter()
        .rposition(|wanted| view.observed.all(&wanted.name).any(|it| it.sandbox == sandbox.id));
    for (index, wanted) in init_containers(view.pod).iter().enumerate() {
        if is_sidecar(wanted) {
            app(view, sandbox, wanted, Policy::Always, plan);
            let latest = view.observed.latest(&wanted.name).filter(|it| it.sandbox == sandbox.id);
            let started = latest.is_some_and(|it| {
                it.state == RunState::Running && view.local.is_started(wanted, &it.id)
            });
            if !started && !initialized {
                return false;
            }
            continue;
        }
        if initialized || Some(index) < furthest {
            continue;
        }
        let latest = view.observed.latest(&wanted.name).filter(|it| it.sandbox == sandbox.id);
        match latest {
            Some(it) if it.state == RunState::Exited && it.exit_code == 0 => {}
            Some(it) if it.state == RunState::Running => return false,
            _ => {
                // A failed init container of a policy that forbids a restart has finished the pod.
                app(view, sandbox, wanted, Policy::OnFailure, plan);
                return false;
            }
        }
    }
    true
}

/// Plans one container.
fn app(view: View<'_>, sandbox: &Sandbox, wanted: &ApiContainer, policy: Policy, plan: &mut Plan) {
    let name = &wanted.name;
    let Some(latest) = view.observed.latest(name) else {
        return start(view, wanted, 0, None, plan);
    };
    if latest.sandbox != sandbox.id {
        // It ran in an earlier sandbox. Init containers run again; others follow their policy.
        let is_init = init_containers(view.pod).iter().any(|it| it.name == *name);
        if is_init || latest.state != RunState::Exited || view.restarts(policy, wanted, latest) {
            start(view, wanted, latest.attempt + 1, None, plan);
        }
        return;
    }
    match latest.state {
        RunState::Running => {
            if let Some(message) = reason_to_kill(view, wanted, latest) {
                plan.steps.push(SyncStep::Kill {
                    id: latest.id.clone(),
                    name: name.clone(),
                    message,
                });
                if is_outdated(wanted, latest) && !policy.restarts_container(wanted, 0) {
                    // A new image replaces the container even where an exit would be final.
                    start(view, wanted, latest.attempt + 1, None, plan);
                }
            } else if super::resize::needs_restart(view.pod, wanted, &latest.id, view.local) {
                let message = format!("Container {name} resize requires restart");
                plan.steps.push(SyncStep::Kill {
                    id: latest.id.clone(),
                    name: name.clone(),
                    message,
                });
                // In the same plan, because the restart policy does not apply to this exit.
                start(view, wanted, latest.attempt + 1, None, plan);
            }
        }
        RunState::Exited => {
            if view.restarts(policy, wanted, latest) {
                let ended = latest.finished_at / 1_000_000;
                start(view, wanted, latest.attempt + 1, Some(ended), plan);
            }
        }
        // The agent stopped between create and start, so create it again.
        RunState::Created => {
            plan.steps.push(SyncStep::RemoveContainer { id: latest.id.clone() });
            start(view, wanted, latest.attempt, None, plan);
        }
        RunState::Unknown => plan.steps.push(SyncStep::Kill {
            id: latest.id.clone(),
            name: name.clone(),
            message: format!("Container {name} is in unknown state, try killing it before restart"),
        }),
    }
}

fn is_outdated(wanted: &ApiContainer, latest: &Container) -> bool {
    latest.annotations.get(HASH).is_some_and(|hash| *hash != hash_of(wanted))
}

fn reason_to_kill(view: View<'_>, wanted: &ApiContainer, latest: &Container) -> Option<String> {
    let name = &wanted.name;
    if is_outdated(wanted, latest) {
        return Some(format!("Container {name} definition changed, will be restarted"));
    }
    let probes = view.local.probes.get(&latest.id)?;
    let probe = if probes.startup_failed { "startup" } else { "liveness" };
    let then = if restarts_unhealthy(view.pod, wanted) { ", will be restarted" } else { "" };
    (probes.startup_failed || probes.liveness_failed)
        .then(|| format!("Container {name} failed {probe} probe{then}"))
}

/// Hashes the name and the image, the only mutable field that requires a new container.
pub(crate) fn hash_of(wanted: &ApiContainer) -> String {
    let image = wanted.image.as_deref().unwrap_or_default();
    crate::digest::hex_sha256(format!("{}\0{image}", wanted.name).as_bytes())[..16].to_owned()
}

/// Starts a container, unless its back-off, or an earlier failure to start it, says to wait.
fn start(
    view: View<'_>,
    wanted: &ApiContainer,
    attempt: u32,
    ended: Option<Millis>,
    plan: &mut Plan,
) {
    let name = wanted.name.clone();
    let wait = |plan: &mut Plan, left: Duration| {
        plan.wake = Some(plan.wake.map_or(left, |before| before.min(left)));
    };
    if let Some(ended) = ended
        && let Some(backoff) = view.local.restarts.get(&name)
        && let Some(left) = backoff.remaining(ended, view.now)
    {
        plan.held.insert(
            name.clone(),
            Waiting {
                reason: "CrashLoopBackOff".to_owned(),
                message: format!(
                    "back-off {} restarting failed container={name} pod={}",
                    kijabi_duration::format(backoff.wait()),
                    pod_id(view.pod)
                ),
            },
        );
        return wait(plan, left);
    }
    if let Some(failure) = view.local.failures.get(&name)
        && let Some(left) = left(failure.retry_at, view.now)
    {
        plan.held.insert(name, failure.held.clone());
        return wait(plan, left);
    }
    plan.steps.push(SyncStep::Start { name, attempt, after: ended });
}

/// `name_namespace(uid)`, the kubelet's way to name a pod in messages.
pub(crate) fn pod_id(pod: &Pod) -> String {
    format!(
        "{}_{}({})",
        pod.metadata.name.as_deref().unwrap_or_default(),
        pod.metadata.namespace.as_deref().unwrap_or_default(),
        pod.metadata.uid.as_deref().unwrap_or_default()
    )
}

/// Removes empty old sandboxes, and all but the newest dead container of each name.
fn collect_garbage(view: View<'_>, plan: &mut Plan) {
    let mut kept = Vec::new();
    let mut seen: BTreeMap<&str, u32> = BTreeMap::new();
    for container in &view.observed.containers {
        let dead = container.state == RunState::Exited;
        let earlier = seen.entry(&container.name).or_default();
        if dead && *earlier >= 1 {
            plan.steps.push(SyncStep::RemoveContainer { id: container.id.clone() });
        } else {
            kept.push(&container.sandbox);
        }
        *earlier += u32::from(dead);
    }
    for sandbox in view.observed.sandboxes.iter().skip(1) {
        if !sandbox.ready && !kept.contains(&&sandbox.id) {
            plan.steps.push(SyncStep::RemoveSandbox { id: sandbox.id.clone() });
        }
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
