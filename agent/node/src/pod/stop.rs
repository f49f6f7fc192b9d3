//! Stops containers: preStop hooks, then signals, within a grace period.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use super::Shared;
use crate::events::EventType;
use crate::pod_spec::{app_containers, init_containers, is_sidecar};
use crate::runtime::{Container, RunState, RuntimeError};

/// The kubelet's minimum grace period, which applies even if a hook used up the pod's.
const GRACE_MIN: Duration = Duration::from_secs(2);

impl Shared {
    /// Stops those of `containers` that run, within one grace period. All preStop hooks start at
    /// once. A sidecar's signal waits for the other containers and for the sidecars after it.
    pub(super) async fn stop_containers(
        &self,
        uid: &str,
        pod: &Pod,
        containers: &[Container],
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        // `None`, for all but sidecars, comes first.
        let turn_of = |it: &Container| {
            let mut all = init_containers(pod).iter();
            all.position(|wanted| wanted.name == it.name && is_sidecar(wanted)).map(Reverse)
        };
        let runs = |it: &&Container| matches!(it.state, RunState::Running | RunState::Unknown);
        let running: Vec<&Container> = containers.iter().filter(runs).collect();
        let left = &watch::Sender::new(running.clone());
        let stops = running.iter().map(|&it| async move {
            let text = format!("Stopping container {}", it.name);
            self.events.container(pod, &it.name, EventType::Normal, "Killing", text);
            let turn = async {
                let is_next =
                    |all: &Vec<&Container>| all.iter().all(|one| turn_of(one) >= turn_of(it));
                let _ = left.subscribe().wait_for(is_next).await;
            };
            self.stop_container(uid, pod, &it.id, &it.name, grace, turn).await?;
            left.send_modify(|all| all.retain(|one| one.id != it.id));
            Ok(())
        });
        // One failure must not cancel the hooks and grace periods of the others.
        join_all(stops).await.into_iter().collect()
    }

    /// Runs the preStop hook, waits for `turn`, and stops the container with what is left of `grace`.
    pub(super) async fn stop_container(
        &self,
        uid: &str,
        pod: &Pod,
        id: &str,
        name: &str,
        grace: Duration,
        turn: impl Future<Output = ()>,
    ) -> Result<(), RuntimeError> {
        let begun = kijabi_common::clock::now();
        let mut containers = app_containers(pod).iter().chain(init_containers(pod));
        if let Some(wanted) = containers.find(|it| it.name == name)
            && !grace.is_zero()
        {
            self.pre_stop(uid, pod, wanted, id, grace).await;
        }
        let _ = tokio::time::timeout(grace.saturating_sub(begun.elapsed()), turn).await;
        // The runtime takes whole seconds. Rounding down what is left would turn 30 into 29.
        let used = Duration::from_secs(begun.elapsed().as_secs());
        self.runtime.stop_container(id, grace.saturating_sub(used).max(GRACE_MIN)).await
    }
}
