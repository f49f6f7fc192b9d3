//! Creates the PersistentVolumeClaims of generic ephemeral volumes. The pod owns them, so they are
//! deleted with it.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::{PodView, Volume};
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, PostParams};

use self::plan::{own_volumes, plan};
use crate::error::{Error, code_of, message_of};
use crate::worker::Reconcile;
use crate::{Context, refused};

struct EphemeralVolumes {
    client: Client,
    pods: Arc<Cache<PodView>>,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    events: Recorder,
}

pub(crate) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let (pods, claims) = (caches.of::<PodView>(), caches.of::<PersistentVolumeClaim>());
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
    caches.resync::<PodView>(&queue);
    let events = context.recorder("ephemeral_volume");
    let controller = EphemeralVolumes { client: context.client.clone(), pods, claims, events };
    refused::spawn(context, caches, Arc::new(controller), queue);
}

impl Reconcile for EphemeralVolumes {
    type Key = Key;
    const NAME: &'static str = "ephemeral-volume";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(pod) = self.pods.get(key) else { return Ok(None) };
        let mut outcome = Ok(());
        for volume in own_volumes(&pod) {
            if let Err(why) = self.create_claim(&pod, volume).await {
                let message = format!("ephemeral volume {}: {why}", volume.name);
                let kind = EventType::Warning;
                self.events.note(&*pod, kind, "FailedBinding", "", message.clone());
                outcome = Err(Error::Retry(message));
            }
        }
        outcome.map(|()| None)
    }
}

impl EphemeralVolumes {
    async fn create_claim(&self, pod: &PodView, volume: &Volume) -> Result<(), String> {
        let Some(claim) = plan(pod, volume, |key| self.claims.get(key))? else { return Ok(()) };
        let Key { namespace, name } = Key::of(&claim);
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &namespace);
        let made = api.create(&PostParams::default(), &claim).await;
        // Just created, and not cached yet.
        if made.as_ref().is_err_and(|error| code_of(error) == 409) {
            return Ok(());
        }
        made.map(drop).map_err(|error| format!("create PVC {name}: {}", message_of(&error)))
    }
}
