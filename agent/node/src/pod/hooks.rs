//! The postStart and preStop hooks.
//!
//! A failed postStart kills the container, and a failed preStop is only reported. Events omit a
//! hook's output, which may contain secrets.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as ApiContainer, LifecycleHandler, Pod};

use super::plan::pod_id;
use super::{PodError, Shared, http};
use crate::downward::DownwardContext;
use crate::events::EventType;

/// Effectively unlimited: only the pod's termination should interrupt a postStart hook.
const POST_START_MAX: Duration = Duration::from_secs(24 * 3_600);

impl Shared {
    /// Runs the hook of a container that has just been started. The error says why it failed.
    pub(super) async fn post_start(
        &self,
        pod: &Pod,
        wanted: &ApiContainer,
        id: &str,
        downward_context: &DownwardContext,
    ) -> Result<(), PodError> {
        let hook = wanted.lifecycle.as_ref().and_then(|it| it.post_start.as_ref());
        let Some(hook) = hook else { return Ok(()) };
        let ip = downward_context.pod_ips.first().cloned().unwrap_or_default();
        let Err(error) = self.run_hook(wanted, hook, id, &ip, POST_START_MAX).await else {
            return Ok(());
        };
        let what = match hook {
            LifecycleHandler { exec: Some(exec), .. } => {
                format!(
                    "Exec lifecycle hook ([{}])",
                    exec.command.clone().unwrap_or_default().join(" ")
                )
            }
            LifecycleHandler { http_get: Some(get), .. } => {
                format!("HTTP lifecycle hook ({})", get.path.as_deref().unwrap_or_default())
            }
            _ => "Lifecycle hook".to_owned(),
        };
        let message = format!(
            "{what} for Container {:?} in Pod {:?} failed - error: {error}",
            wanted.name,
            pod_id(pod)
        );
        Err(PodError::new("PostStartHookError", message))
    }

    /// Runs the hook of a container that is about to be stopped, for as long as its grace period.
    pub(super) async fn pre_stop(
        &self,
        uid: &str,
        pod: &Pod,
        wanted: &ApiContainer,
        id: &str,
        grace: Duration,
    ) {
        let hook = wanted.lifecycle.as_ref().and_then(|it| it.pre_stop.as_ref());
        let Some(hook) = hook else { return };
        let observed = self.runtime.observe(uid).await.unwrap_or_default();
        let ip = self.downward_context(pod, &observed).pod_ips.first().cloned().unwrap_or_default();
        let error =
            match tokio::time::timeout(grace, self.run_hook(wanted, hook, id, &ip, grace)).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error,
                // A sleep may take the whole grace period.
                Err(_) if hook.sleep.is_some() => return,
                Err(_) => "it outlasted the grace period".to_owned(),
            };
        tracing::warn!(pod = %uid, container = wanted.name, error, "a preStop hook failed");
        let text = "PreStopHook failed";
        self.events.container(pod, &wanted.name, EventType::Warning, "FailedPreStopHook", text);
    }

    async fn run_hook(
        &self,
        wanted: &ApiContainer,
        hook: &LifecycleHandler,
        id: &str,
        ip: &str,
        time_limit: Duration,
    ) -> Result<(), String> {
        if let Some(exec) = &hook.exec {
            let command = exec.command.clone().unwrap_or_default();
            let output = self.runtime.exec(id, &command, time_limit).await;
            let output = output.map_err(|error| error.to_string())?;
            return match output.code {
                0 => Ok(()),
                code => Err(format!(
                    "command '{}' exited with {code}: {}, message: {:?}",
                    command.join(" "),
                    String::from_utf8_lossy(&output.stderr),
                    String::from_utf8_lossy(&[output.stdout, output.stderr.clone()].concat())
                )),
            };
        }
        if let Some(get) = &hook.http_get {
            let request = http::Request::new(get, wanted, ip)?;
            // As in the kubelet, any response counts as delivery, whatever its status code.
            return http::get(&request, time_limit).await.map(drop);
        }
        if let Some(sleep) = &hook.sleep {
            tokio::time::sleep(Duration::from_secs(sleep.seconds.max(0) as u64)).await;
            return Ok(());
        }
        Err("invalid handler".to_owned())
    }
}
