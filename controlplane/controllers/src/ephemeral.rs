//! Makes the claims that pods have for themselves (`ephemeral.volumeClaimTemplate`). They belong to their
//! pod and go with it.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::volumes::{claim_name, is_made_for};
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, ObjectMeta, PostParams};

use crate::owner::reference_to;
use crate::worker::{Error, Reconcile, code_of, message_of};
use crate::{Context, limits, worker};

struct EphemeralVolumes {
    client: Client,
    pods: Arc<Cache<Pod>>,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    events: Recorder,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let (pods, claims) = (caches.of::<Pod>(), caches.of::<PersistentVolumeClaim>());
    let to = queue.clone();
    pods.subscribe(move |change| {
        if change.new.as_ref().is_some_and(|pod| own_volumes(pod).next().is_some()) {
            to.add(Key::of(&**change.latest()));
        }
    });
    let (to, all) = (queue.clone(), pods.clone());
    claims.subscribe(move |change| {
        if change.new.is_none() {
            let claim = Key::of(&**change.latest()).to_string();
            all.indexed("claim", &claim).iter().for_each(|pod| to.add(Key::of(&**pod)));
        }
    });
    let events = context.recorder("ephemeral_volume");
    let controller = EphemeralVolumes { client: context.client.clone(), pods, claims, events };
    worker::spawn(context, caches, Arc::new(controller), queue, limits::WORKERS);
}

fn own_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| volume.ephemeral.is_some())
}

/// The claim of a pod's own volume.
fn claim_for(pod: &Pod, volume: &Volume) -> PersistentVolumeClaim {
    let template = volume.ephemeral.as_ref().and_then(|it| it.volume_claim_template.clone());
    let template = template.unwrap_or_default();
    let of_template = template.metadata.unwrap_or_default();
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: claim_name(pod.metadata.name.as_deref().unwrap_or_default(), volume),
            namespace: pod.metadata.namespace.clone(),
            labels: of_template.labels,
            annotations: of_template.annotations,
            owner_references: Some(vec![reference_to(pod)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec),
        status: None,
    }
}

impl Reconcile for EphemeralVolumes {
    type Key = Key;
    const NAME: &'static str = "ephemeral-volume";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(pod) = self.pods.get(key) else { return Ok(None) };
        if pod.metadata.deletion_timestamp.is_some() {
            return Ok(None);
        }
        for volume in own_volumes(&pod) {
            if let Err(why) = self.make(&pod, volume).await {
                let message = format!("ephemeral volume {}: {why}", volume.name);
                let kind = EventType::Warning;
                self.events.note(&*pod, kind, "FailedBinding", "", message.clone());
                return Err(Error::NotYet(message));
            }
        }
        Ok(None)
    }
}

impl EphemeralVolumes {
    async fn make(&self, pod: &Pod, volume: &Volume) -> Result<(), String> {
        let claim = claim_for(pod, volume);
        let Key { namespace, name } = Key::of(&claim);
        if let Some(there) = self.claims.get(&Key::of(&claim)) {
            let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
            return if is_made_for(&there, pod) {
                Ok(())
            } else {
                Err(format!(
                    "PVC {namespace}/{name} was not created for pod {namespace}/{pod_name} \
                     (pod is not owner)"
                ))
            };
        }
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &namespace);
        let made = api.create(&PostParams::default(), &claim).await;
        // Made a moment ago: the cache does not know it yet.
        if made.as_ref().is_err_and(|error| code_of(error) == 409) {
            return Ok(());
        }
        made.map(drop).map_err(|error| format!("create PVC {name}: {}", message_of(&error)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_claim_is_named_after_the_pod_and_belongs_to_it() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"namespace": "n", "name": "p", "uid": "u"},
            "spec": {"containers": [], "volumes": [{"name": "plain", "emptyDir": {}},
                {"name": "data", "ephemeral": {"volumeClaimTemplate": {
                    "metadata": {"labels": {"a": "b"}}, "spec": {"storageClassName": "s"}}}}]}}))
        .unwrap();
        let volumes: Vec<_> = own_volumes(&pod).collect();
        assert_eq!(volumes.len(), 1);
        let claim = claim_for(&pod, volumes[0]);
        assert_eq!(claim.metadata.name.as_deref(), Some("p-data"));
        assert!(is_made_for(&claim, &pod));
        assert_eq!(claim.spec.unwrap().storage_class_name.as_deref(), Some("s"));
    }
}
