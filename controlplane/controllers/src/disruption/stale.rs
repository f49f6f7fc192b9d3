//! Resets the `DisruptionTarget` condition of pods that are still not deleted after two minutes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::{millis_between, now, now_time};
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use crate::error::{Error, ignore_not_found};
use crate::pods::{condition, is_active};
use crate::worker::Reconcile;
use crate::{Context, worker};

const TARGET: &str = "DisruptionTarget";
const WAIT_MS: i64 = 2 * 60 * 1_000;

struct Stale {
    client: Client,
    pods: Arc<Cache<PodView>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let to = queue.clone();
    caches.of::<PodView>().subscribe(move |change| {
        if let Some(pod) = change.new.as_ref().filter(|pod| left(pod, now()).is_some()) {
            to.add(Key::of(&**pod));
        }
    });
    let controller =
        Arc::new(Stale { client: context.client.clone(), pods: caches.of::<PodView>() });
    worker::spawn(context, caches, controller, queue, 1);
}

/// Milliseconds until the condition is stale. One set by the kubelet never is.
fn left(pod: &PodView, now: Timestamp) -> Option<i64> {
    let target = condition(pod, TARGET).filter(|target| target.status == "True")?;
    let is_finished = !is_active(pod) || target.reason.as_deref() == Some("TerminationByKubelet");
    let since = target.last_transition_time.as_ref()?.0;
    (!is_finished).then(|| WAIT_MS - millis_between(since, now))
}

impl Reconcile for Stale {
    type Key = Key;
    const NAME: &'static str = "disruption-stale";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(pod) = self.pods.get(key) else { return Ok(None) };
        let Some(left) = left(&pod, now()) else { return Ok(None) };
        if left > 0 {
            return Ok(Some(Duration::from_millis(left as u64)));
        }
        let api: Api<PodView> = Api::namespaced(self.client.clone(), &key.namespace);
        let condition = json!({"type": TARGET, "status": "False", "reason": null, "message": null,
            "lastTransitionTime": now_time()});
        // The precondition protects the condition of a disruption that has just begun.
        let metadata = json!({"resourceVersion": pod.metadata.resource_version});
        let patch =
            Patch::Strategic(json!({"metadata": metadata, "status": {"conditions": [condition]}}));
        ignore_not_found(api.patch_status(&key.name, &PatchParams::default(), &patch).await)?;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, time};

    #[test]
    fn when_a_disruption_that_never_came_is_forgotten() {
        for (reason, phase, expected) in [
            ("EvictionByEvictionAPI", "Running", Some(60_000)),
            ("TerminationByKubelet", "Running", None),
            ("EvictionByEvictionAPI", "Failed", None),
        ] {
            let pod = serde_json::from_value(json!({"status": {"phase": phase, "conditions": [
                {"type": TARGET, "status": "True", "reason": reason, "lastTransitionTime": time(0)}]}}));
            assert_eq!(left(&pod.unwrap(), at(60)), expected, "{reason} {phase}");
        }
    }
}
