//! Creates a pod's sandbox and containers.

use std::error::Error;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod};

use super::launcher::Launcher;
use super::{PodError, Shared, files, spec};
use crate::ephemeral;
use crate::events::EventType;
use crate::image::pause;
use crate::pod_logs::VAR_LOG;
use crate::runtime::{Image, Observed, RunState, Sandbox, SandboxSpec};

impl Launcher {
    /// A failure is reported as an event.
    pub(super) async fn run_sandbox(&self, pod: &Pod, attempt: u32) -> Result<(), PodError> {
        let Shared { events, host, runtime, source, volumes, .. } = &*self.shared;
        if attempt > 0 {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            events.pod(pod, EventType::Normal, "SandboxChanged", text);
        }
        if let Some(volumes) = volumes
            && let Err(error) = volumes.resource_claims().prepare(pod, source.as_ref()).await
        {
            let reason = "FailedPrepareDynamicResources";
            let text = format!("Failed to prepare dynamic resources: {error}");
            events.pod(pod, EventType::Warning, reason, text);
            return Err(PodError::new(reason, error.to_string()));
        }
        let (mut spec, warnings) = self.sandbox_spec(pod, attempt);
        for warning in warnings {
            events.pod(pod, EventType::Warning, "DNSConfigForming", warning);
        }
        let made = async {
            if !spec.log_dir.is_empty() {
                VAR_LOG.create(spec.log_dir.as_ref())?;
            }
            files::check_hostname(&spec.hostname)?;
            spec.handler = self.runtime_handler(pod).await?;
            spec.sharing.user_namespace = self.user_namespace(pod).await?;
            if let Some(socket) = &host.own_containerd {
                let imported = pause::ensure(runtime.as_ref(), socket).await;
                imported.inspect_err(|_| host.sandboxes.suspect())?;
            }
            let made = runtime.run_sandbox(&spec).await;
            match made {
                // Such a pod needs less than others, or something else.
                Ok(_) if spec.sharing.host_network || !spec.handler.is_empty() => {}
                Ok(_) => host.sandboxes.succeeded(),
                Err(_) => host.sandboxes.suspect(),
            }
            Ok::<_, Box<dyn Error + Send + Sync>>(made?)
        };
        if let Err(error) = made.await {
            let text = format!("Failed to create pod sandbox: {error}");
            events.pod(pod, EventType::Warning, "FailedCreatePodSandBox", text);
            return Err(PodError::new("CreatePodSandboxError", error.to_string()));
        }
        self.handler.get_or_init(|| spec.handler);
        Ok(())
    }

    /// Also gives the warnings about the pod's resolver settings.
    fn sandbox_spec(&self, pod: &Pod, attempt: u32) -> (SandboxSpec, Vec<String>) {
        let meta = &pod.metadata;
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let (log_dir, mut dns) = match &self.shared.volumes {
            None => (String::new(), None),
            Some(volumes) => {
                let folder =
                    volumes.log_folder(&text(&meta.namespace), &text(&meta.name), &self.uid);
                let node = match &self.shared.host.settings.resolv_conf {
                    Some(file) => kijabi_common::config_text::read(file).unwrap_or_default(),
                    None => crate::dns::resolv_conf_for_pods(),
                };
                let dns = files::dns(pod, &self.shared.node, &node);
                (folder.display().to_string(), Some(dns))
            }
        };
        let warnings = dns.as_mut().map(files::fit_limits).unwrap_or_default();
        (spec::sandbox(pod, &self.shared.node, attempt, log_dir, dns), warnings)
    }

    /// Creates and starts a container, and returns its id.
    pub(super) async fn start_container(
        &self,
        pod: &Pod,
        wanted: &ApiContainer,
        observed: &Observed,
        sandbox: &Sandbox,
        attempt: u32,
        image: &Image,
    ) -> Result<String, PodError> {
        if let Some(isolation) = &self.shared.isolation {
            let isolated = isolation.isolate_all(pod, &sandbox.ips).await;
            isolated.map_err(|error| PodError::new("CreateContainerError", error))?;
        }
        let downward_context = self.shared.downward_context(pod, observed);
        let mut spec = self.container_spec(pod, wanted, attempt, &downward_context, image).await?;
        if let Some(target) = ephemeral::target(pod, &wanted.name) {
            let found = observed.latest(target).filter(|it| it.state == RunState::Running);
            let missing = || {
                let message = format!("unable to find target container {target:?}");
                PodError::new("CreateContainerConfigError", message)
            };
            spec.processes_of.clone_from(&found.ok_or_else(missing)?.id);
        }
        let (mut sandbox_spec, _) = self.sandbox_spec(pod, sandbox.attempt);
        sandbox_spec.sharing = spec.sharing;
        if !sandbox_spec.log_dir.is_empty() {
            let folder = std::path::Path::new(&sandbox_spec.log_dir).join(&wanted.name);
            VAR_LOG
                .create(sandbox_spec.log_dir.as_ref())
                .and_then(|()| std::fs::create_dir_all(&folder))
                .map_err(|error| PodError::new("CreateContainerError", error.to_string()))?;
        }
        let runtime = self.shared.runtime.clone();
        let id = runtime
            .create_container(&sandbox.id, &spec, &sandbox_spec)
            .await
            .map_err(|error| PodError::new("CreateContainerError", error.text()))?;
        let event = |reason: &str, text: &str| {
            self.shared.events.container(pod, &wanted.name, EventType::Normal, reason, text);
        };
        event("Created", "Container created");
        runtime
            .start_container(&id)
            .await
            .map_err(|error| PodError::new("RunContainerError", error.text()))?;
        VAR_LOG.link(sandbox_spec.log_dir.as_ref(), &wanted.name, attempt, &id);
        event("Started", "Container started");
        Ok(id)
    }
}
