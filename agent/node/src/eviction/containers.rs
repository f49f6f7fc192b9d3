//! The disk space that exited containers hold.

use std::collections::BTreeMap;

use crate::pod_state::is_final;
use crate::runtime::{Container, PodRecord, RunState, Runtime};
use crate::stats::StatsSources;

/// Removes the containers and logs of pods that have ended. True if there were any.
pub(super) async fn remove_ended(node: StatsSources<'_>) -> bool {
    let Ok(mut records) = node.runtime.list().await else { return false };
    let mut any = false;
    for pod in node.known.pods() {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let Some(record) = records.remove(uid) else { continue };
        if !pod.status.as_ref().is_some_and(is_final) || exited(&record).next().is_none() {
            continue;
        }
        tracing::info!(pod = record.name, "disk pressure, removing an ended pod's containers");
        // First: on a full disk, the runtime needs room to record a removal.
        if let Some(volumes) = node.volumes {
            volumes.remove_logs(&record.namespace, &record.name, uid);
        }
        for it in exited(&record) {
            match node.runtime.remove_container(&it.id).await {
                Ok(()) => any = true,
                Err(error) => tracing::warn!(id = it.id, %error, "cannot remove a container"),
            }
        }
    }
    any
}

/// The bytes that exited containers have written, by pod UID. Evicting the pod frees them.
pub(super) async fn held(runtime: &dyn Runtime) -> crate::runtime::Result<BTreeMap<String, u64>> {
    let (written, records) = (runtime.written().await?, runtime.list().await?);
    let bytes = |pod: &PodRecord| -> u64 {
        exited(pod).filter_map(|it| written.get(&it.id)).map(|it| it.bytes).sum()
    };
    Ok(records.into_iter().map(|(uid, pod)| (uid, bytes(&pod))).collect())
}

fn exited(pod: &PodRecord) -> impl Iterator<Item = &Container> + Send {
    pod.observed.containers.iter().filter(|it| it.state == RunState::Exited)
}
