//! Chooses the outcome of a container on a simulated node.

use k8s_openapi::api::core::v1::{Container, Pod};
use kube::ResourceExt as _;

use crate::pod_spec::{init_containers, is_sidecar};
use crate::runtime::memory::ending;

/// On a pod, or with `.NAME` appended for one container: `succeed`, `fail` or `run`.
const OUTCOME: &str = "hollow.kijabi.io/outcome";

/// The command by which the simulated runtime gives the container its outcome.
pub(super) fn command(pod: &Pod, container: &Container) -> Result<Vec<String>, String> {
    let notes = pod.annotations();
    let is_init = init_containers(pod).iter().any(|it| it.name == container.name);
    let own = notes.get(&format!("{OUTCOME}.{}", container.name));
    let given = container.command.clone().unwrap_or_default();
    let is_restarted =
        pod.spec.as_ref().and_then(|it| it.restart_policy.as_deref()) == Some("Always");
    let is_task = pod.owner_references().iter().any(|owner| owner.kind == "Job")
        || (notes.contains_key("helm.sh/hook") && !is_restarted);
    let ends = if is_init { !is_sidecar(container) } else { is_task };
    match own.or(notes.get(OUTCOME).filter(|_| !is_init)).map(String::as_str) {
        Some("succeed") => Ok(vec!["true".to_owned()]),
        Some("fail") => Ok(vec!["false".to_owned()]),
        Some("run") => Ok(Vec::new()),
        Some(other) => Err(format!("{OUTCOME} is {other:?}, but must be succeed, fail or run")),
        None if ends && ending(&given).is_none() => Ok(vec!["true".to_owned()]),
        None => Ok(given),
    }
}
