//! Corrects the runtime's view of a pod with the pod's last status: a removed container has still
//! run, and one whose start was interrupted has not.
// Differs from Kubernetes: neither a removal nor a restart of the agent changes how often a container runs.

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::runtime::{Container, Observed, RunState};

pub(super) fn complete(observed: &mut Observed, status: &PodStatus) {
    let lists = [
        &status.init_container_statuses,
        &status.container_statuses,
        &status.ephemeral_container_statuses,
    ];
    let reported = || lists.into_iter().flatten().flatten();
    for run in observed.containers.iter_mut().filter(|it| was_interrupted(it)) {
        let is_known = |it: &ContainerStatus| {
            it.name == run.name
                && (it.restart_count > run.attempt as i32
                    || (id(it) == Some(&run.id) && end(it).is_some()))
        };
        if !reported().any(is_known) {
            run.state = RunState::Created;
        }
    }
    for status in reported() {
        let attempt = status.restart_count.unsigned_abs();
        let is_another = |it: &Container| {
            Some(it.id.as_str()) != id(status)
                && (it.attempt > attempt || (it.attempt < attempt && it.state == RunState::Exited))
        };
        if observed.all(&status.name).all(is_another) {
            observed.containers.extend(removed(status));
            observed.sort();
        }
    }
}

/// Whether containerd gave a start up, before the program ran, because its caller went away.
fn was_interrupted(run: &Container) -> bool {
    run.reason == "StartError"
        && run.message.starts_with("failed to create")
        && run.message.contains("context canceled")
}

fn id(status: &ContainerStatus) -> Option<&str> {
    Some(status.container_id.as_deref()?.split_once("://")?.1)
}

/// The end of the latest run, also while the container waits for the next.
fn end(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let states = [&status.state, &status.last_state].into_iter().flatten();
    states.filter_map(|it| it.terminated.as_ref()).find(|it| it.container_id == status.container_id)
}

/// The run that a status describes, as an ended one outside any sandbox.
fn removed(status: &ContainerStatus) -> Option<Container> {
    let end = end(status).cloned().or_else(|| {
        let started_at = status.state.as_ref()?.running.as_ref()?.started_at.clone();
        Some(ContainerStateTerminated { started_at, ..super::status::unseen_end() })
    })?;
    let nanos =
        |at: Option<Time>| at.map_or(0, |at| at.0.as_second().saturating_mul(1_000_000_000));
    Some(Container {
        id: id(status)?.to_owned(),
        name: status.name.clone(),
        attempt: status.restart_count.unsigned_abs(),
        state: RunState::Exited,
        started_at: nanos(end.started_at),
        finished_at: nanos(end.finished_at),
        exit_code: end.exit_code,
        reason: end.reason.unwrap_or_default(),
        message: end.message.unwrap_or_default(),
        image_id: status.image_id.clone(),
        ..Container::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn recovery_counts_removed_containers_but_not_interrupted_starts() {
        let completed = |state: &Value, containers: Vec<Container>| {
            let status = json!({"containerStatuses": [{"name": "c", "image": "", "imageID": "",
                "ready": false, "restartCount": 2, "containerID": "r://old", "state": state}]});
            let mut observed = Observed { containers, ..Observed::default() };
            complete(&mut observed, &serde_json::from_value(status).unwrap());
            let text = |it: &Container| format!("{} {:?} {}", it.attempt, it.state, it.exit_code);
            observed.containers.iter().map(text).collect::<Vec<_>>()
        };
        let run = |id: &str, attempt, state| Container {
            id: id.to_owned(),
            name: "c".to_owned(),
            attempt,
            state,
            ..Container::default()
        };
        let cut_off = |id, attempt| Container {
            reason: "StartError".to_owned(),
            message: "failed to create containerd task: context canceled".to_owned(),
            ..run(id, attempt, RunState::Exited)
        };
        let running = json!({"running": {}});
        let ended = json!({"terminated": {"containerID": "r://old", "exitCode": 3}});
        assert_eq!(completed(&ended, vec![]), ["2 Exited 3"]);
        assert_eq!(completed(&running, vec![]), ["2 Exited 137"]);
        // A restored status may have any count.
        assert_eq!(completed(&running, vec![run("new", 0, RunState::Running)]), ["0 Running 0"]);
        assert_eq!(completed(&ended, vec![cut_off("new", 3)]), ["3 Created 0", "2 Exited 3"]);
        assert_eq!(completed(&ended, vec![cut_off("old", 2)]), ["2 Exited 0"]);
    }
}
