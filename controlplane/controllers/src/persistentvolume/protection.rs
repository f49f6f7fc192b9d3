//! The protection controllers: remove the finalizers that admission puts on claims, volumes and
//! VolumeAttributesClasses, once the object is deleted and unused.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_client::pod_view::PodView;
use kijabi_client::volumes::phase_of;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, PostParams};

use crate::consistency::barrier;
use crate::error::Error;
use crate::pods::{claims_of, node_of};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

const PVC_FINALIZER: &str = "kubernetes.io/pvc-protection";
const PV_FINALIZER: &str = "kubernetes.io/pv-protection";
const VAC_FINALIZER: &str = "kubernetes.io/vac-protection";
/// The poll interval while a VolumeAttributesClass is in use.
const REQUEUE_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FinalizerChange {
    /// The object predates the finalizer.
    Add,
    /// Once the object is unused.
    Remove,
}

fn due(meta: &ObjectMeta, finalizer: &str) -> Option<FinalizerChange> {
    let has = meta.finalizers.iter().flatten().any(|one| one == finalizer);
    match (meta.deletion_timestamp.is_some(), has) {
        (false, false) => Some(FinalizerChange::Add),
        (true, true) => Some(FinalizerChange::Remove),
        _ => None,
    }
}

fn change(meta: &mut ObjectMeta, finalizer: &str, due: FinalizerChange) {
    let all = meta.finalizers.get_or_insert_default();
    match due {
        FinalizerChange::Add => all.push(finalizer.to_owned()),
        FinalizerChange::Remove => all.retain(|one| one != finalizer),
    }
}

struct ClaimProtection {
    client: Client,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    pods: Arc<Cache<PodView>>,
}

struct VolumeProtection {
    client: Client,
    volumes: Arc<Cache<PersistentVolume>>,
}

struct AttributesProtection {
    client: Client,
    classes: Arc<Cache<VolumeAttributesClass>>,
    claims: Arc<Cache<PersistentVolumeClaim>>,
    volumes: Arc<Cache<PersistentVolume>>,
}

pub(super) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let (claims, pods) = (caches.of::<PersistentVolumeClaim>(), caches.of::<PodView>());
    let to = queue.clone();
    claims.subscribe(move |change| {
        let claim = change.latest();
        if due(&claim.metadata, PVC_FINALIZER).is_some() {
            to.add(Key::of(&**claim));
        }
    });
    let to = queue.clone();
    pods.subscribe(move |change| {
        let pod = change.latest();
        if change.new.is_some() && !crate::pods::is_finished(pod) && !is_shut_down(pod) {
            return;
        }
        for claim in claims_of(pod) {
            let (namespace, name) = claim.split_once('/').unwrap_or_default();
            to.add(Key::new(namespace, name));
        }
    });
    caches.resync::<PersistentVolumeClaim>(&queue);
    let client = context.account("pvc-protection-controller").client;
    let controller = ClaimProtection { client, claims, pods };
    worker::spawn(context, caches, Arc::new(controller), queue, limits::WORKERS);

    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let volumes = caches.of::<PersistentVolume>();
    let to = queue.clone();
    volumes.subscribe(move |change| {
        let volume = change.latest();
        if due(&volume.metadata, PV_FINALIZER).is_some() {
            to.add(Key::of(&**volume));
        }
    });
    let client = context.account("pv-protection-controller").client;
    let controller = VolumeProtection { client, volumes };
    worker::spawn(context, caches, Arc::new(controller), queue, 1);

    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let classes = caches.of::<VolumeAttributesClass>();
    classes.feed(&queue);
    let controller = AttributesProtection {
        client: context.account("volumeattributesclass-protection-controller").client,
        classes,
        claims: caches.of::<PersistentVolumeClaim>(),
        volumes: caches.of::<PersistentVolume>(),
    };
    worker::spawn(context, caches, Arc::new(controller), queue, 1);
}

/// Unscheduled pods do not count: they cannot start with a terminating claim.
fn uses(pod: &PodView, claim: &PersistentVolumeClaim) -> bool {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    // A pod that is deleted in the foreground waits for its own claims to go.
    let is_done_with_own = is_shut_down(pod);
    !node_of(pod).is_empty()
        && volumes.any(|volume| {
            volume.claim_name(name) == claim.metadata.name
                && !(is_done_with_own && volume.ephemeral.is_some())
        })
}

/// Whether only finalizers keep the pod.
fn is_shut_down(pod: &PodView) -> bool {
    pod.metadata.deletion_timestamp.is_some()
        && pod.metadata.deletion_grace_period_seconds == Some(0)
}

impl Reconcile for ClaimProtection {
    type Key = Key;
    const NAME: &'static str = "persistentvolumeclaim-protection";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(claim) = self.claims.get(key) else { return Ok(None) };
        let Some(due) = due(&claim.metadata, PVC_FINALIZER) else { return Ok(None) };
        if due == FinalizerChange::Remove {
            let is_used =
                || self.pods.indexed("claim", &key.to_string()).iter().any(|pod| uses(pod, &claim));
            if is_used() {
                return Ok(None);
            }
            barrier::wait(&self.client, &self.pods, &key.namespace).await?;
            if is_used() {
                return Ok(None);
            }
        }
        let mut changed = (*claim).clone();
        change(&mut changed.metadata, PVC_FINALIZER, due);
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        api.replace(&key.name, &PostParams::default(), &changed).await?;
        Ok(None)
    }
}

impl Reconcile for VolumeProtection {
    type Key = Key;
    const NAME: &'static str = "persistentvolume-protection";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(volume) = self.volumes.get(key) else { return Ok(None) };
        let Some(due) = due(&volume.metadata, PV_FINALIZER) else { return Ok(None) };
        if due == FinalizerChange::Remove && phase_of(&volume) == "Bound" {
            return Ok(None);
        }
        let mut changed = (*volume).clone();
        change(&mut changed.metadata, PV_FINALIZER, due);
        let api: Api<PersistentVolume> = Api::all(self.client.clone());
        api.replace(&key.name, &PostParams::default(), &changed).await?;
        Ok(None)
    }
}

impl Reconcile for AttributesProtection {
    type Key = Key;
    const NAME: &'static str = "volumeattributesclass-protection";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(class) = self.classes.get(key) else { return Ok(None) };
        let Some(due) = due(&class.metadata, VAC_FINALIZER) else { return Ok(None) };
        let claims = self.claims.all();
        let is_used = claims.iter().any(|claim| has_attributes(claim, &key.name))
            || self.volumes.all().iter().any(|volume| {
                let spec = volume.spec.as_ref();
                spec.and_then(|it| it.volume_attributes_class_name.as_ref()) == Some(&key.name)
            });
        if due == FinalizerChange::Remove && is_used {
            return Ok(Some(REQUEUE_AFTER));
        }
        let mut changed = (*class).clone();
        change(&mut changed.metadata, VAC_FINALIZER, due);
        let api: Api<VolumeAttributesClass> = Api::all(self.client.clone());
        api.replace(&key.name, &PostParams::default(), &changed).await?;
        Ok(None)
    }
}

/// Whether a claim has this class, or is to get it.
fn has_attributes(claim: &PersistentVolumeClaim, class: &str) -> bool {
    let (spec, status) = (claim.spec.as_ref(), claim.status.as_ref());
    let target = status.and_then(|it| it.modify_volume_status.as_ref());
    [
        spec.and_then(|it| it.volume_attributes_class_name.as_deref()),
        status.and_then(|it| it.current_volume_attributes_class_name.as_deref()),
        target.and_then(|it| it.target_volume_attributes_class_name.as_deref()),
    ]
    .contains(&Some(class))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_scheduled_pods_keep_a_claim_in_use() {
        let claim: PersistentVolumeClaim =
            serde_json::from_value(json!({"metadata": {"name": "p-data"}})).unwrap();
        let named = json!({"name": "v", "persistentVolumeClaim": {"claimName": "p-data"}});
        let own = json!({"name": "data", "ephemeral": {}});
        let other = json!({"name": "data", "emptyDir": {}});
        for (node, volume, expected) in
            [("a", &named, true), ("", &named, false), ("a", &own, true), ("a", &other, false)]
        {
            let pod: PodView = serde_json::from_value(json!({"metadata": {"name": "p"},
                "spec": {"containers": [], "nodeName": node, "volumes": [volume]}}))
            .unwrap();
            assert_eq!(uses(&pod, &claim), expected, "{node} {volume}");
        }
    }
}
