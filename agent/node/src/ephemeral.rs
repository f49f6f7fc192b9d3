//! Converts ephemeral containers to ordinary ones for the rest of the agent. They are never
//! restarted.

use k8s_openapi::api::core::v1::{Container as ApiContainer, EphemeralContainer, Pod};

fn all(pod: &Pod) -> &[EphemeralContainer] {
    let spec = pod.spec.as_ref();
    spec.and_then(|spec| spec.ephemeral_containers.as_deref()).unwrap_or_default()
}

/// The pod's ephemeral containers.
pub(crate) fn ephemeral_containers(pod: &Pod) -> Vec<ApiContainer> {
    all(pod).iter().cloned().map(plain).collect()
}

/// Its `targetContainerName`, if set.
pub(crate) fn target<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let found = all(pod).iter().find(|it| it.name == name)?;
    found.target_container_name.as_deref().filter(|target| !target.is_empty())
}

/// Copies the fields that an ephemeral container may set.
fn plain(it: EphemeralContainer) -> ApiContainer {
    ApiContainer {
        args: it.args,
        command: it.command,
        env: it.env,
        env_from: it.env_from,
        image: it.image,
        image_pull_policy: it.image_pull_policy,
        name: it.name,
        security_context: it.security_context,
        stdin: it.stdin,
        stdin_once: it.stdin_once,
        termination_message_path: it.termination_message_path,
        termination_message_policy: it.termination_message_policy,
        tty: it.tty,
        volume_devices: it.volume_devices,
        volume_mounts: it.volume_mounts,
        working_dir: it.working_dir,
        ..ApiContainer::default()
    }
}
