//! Stops containers: preStop hooks, then signals, within a grace period.

use std::time::Duration;

use futures::future::{join, join_all};
use k8s_openapi::api::core::v1::Pod;

use super::Shared;
use crate::events::EventType;
use crate::pod_spec::{app_containers, init_containers, is_sidecar};
use crate::runtime::{Container, Observed, RunState, RuntimeError};

/// The kubelet's minimum grace period, which applies even if a hook used up the pod's.
const GRACE_MIN: Duration = Duration::from_secs(2);

impl Shared {
    /// Stops a pod's running containers, and then its sidecars in reverse order. All preStop hooks
    /// start at once.
    pub(super) async fn stop_containers(
        &self,
        uid: &str,
        pod: &Pod,
        observed: &Observed,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let begun = kijabi_common::clock::now();
        let find = |it: &Container| {
            let mut sidecars = init_containers(pod).iter().enumerate();
            sidecars.find(|(_, wanted)| wanted.name == it.name && is_sidecar(wanted))
        };
        let runs = |it: &&Container| matches!(it.state, RunState::Running | RunState::Unknown);
        let (mut sidecars, apps): (Vec<_>, Vec<_>) =
            observed.containers.iter().filter(runs).partition(|it| find(it).is_some());
        for it in observed.containers.iter().filter(runs) {
            let text = format!("Stopping container {}", it.name);
            self.events.container(pod, &it.name, EventType::Normal, "Killing", text);
        }
        let apps = apps.iter().map(|it| self.stop_container(uid, pod, &it.id, &it.name, grace));
        let hooks = sidecars.iter().filter_map(|it| {
            let (_, wanted) = find(it)?;
            Some(self.pre_stop(uid, pod, wanted, &it.id, grace))
        });
        // One failure must not cancel the hooks and grace periods of the others.
        let (stopped, _) = join(join_all(apps), join_all(hooks)).await;
        stopped.into_iter().collect::<Result<(), _>>()?;
        sidecars.sort_by_key(|it| std::cmp::Reverse(find(it).map(|(index, _)| index)));
        for it in sidecars {
            let left = grace.saturating_sub(begun.elapsed()).max(GRACE_MIN);
            self.runtime.stop_container(&it.id, left).await?;
        }
        Ok(())
    }

    /// Runs the preStop hook, then stops the container with what is left of the grace period.
    pub(super) async fn stop_container(
        &self,
        uid: &str,
        pod: &Pod,
        id: &str,
        name: &str,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let begun = kijabi_common::clock::now();
        let mut containers = app_containers(pod).iter().chain(init_containers(pod));
        if let Some(wanted) = containers.find(|it| it.name == name)
            && !grace.is_zero()
        {
            self.pre_stop(uid, pod, wanted, id, grace).await;
        }
        let left = grace.saturating_sub(begun.elapsed()).max(GRACE_MIN);
        self.runtime.stop_container(id, left).await
    }
}
