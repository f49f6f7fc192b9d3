//! The protection controllers: remove the finalizers that admission puts on claims, volumes and
//! VolumeAttributesClasses, once the object is deleted and unused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kijabi_client::pod_view::PodView;
use kijabi_client::volumes::phase_of;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_common::backoff::Backoff;
use kijabi_common::clock::{self, Instant};
use kube::Client;
use kube::api::{Api, PostParams};
use parking_lot::Mutex;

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

const RETRY: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(60) };

/// When each claim is due, and its pause if that attempt fails.
type Waiting = BTreeMap<Key, (Instant, Duration)>;

/// Works on a namespace at a time, so that its claims share one wait for the pods.
struct ClaimProtection {
    /// The claims to look at, by namespace.
    waiting: Arc<Mutex<BTreeMap<String, Waiting>>>,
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
    let queue = Arc::new(WorkQueue::<String>::new());
    let (claims, pods) = (caches.of::<PersistentVolumeClaim>(), caches.of::<PodView>());
    let waiting = Arc::new(Mutex::new(BTreeMap::<String, Waiting>::new()));
    let (to, noted) = (queue.clone(), waiting.clone());
    let enqueue = move |claim: &PersistentVolumeClaim| {
        if due(&claim.metadata, PVC_FINALIZER).is_some() {
            let key = Key::of(claim);
            noted
                .lock()
                .entry(key.namespace.clone())
                .or_default()
                .insert(key.clone(), (clock::now(), RETRY.min));
            to.add(key.namespace);
        }
    };
    let add = enqueue.clone();
    claims.subscribe(move |change| add(change.latest()));
    let (add, known) = (enqueue.clone(), claims.clone());
    pods.subscribe(move |change| {
        let pod = change.latest();
        if change.new.is_some() && !crate::pods::is_finished(pod) && !is_shut_down(pod) {
            return;
        }
        for claim in claims_of(pod) {
            let (namespace, name) = claim.split_once('/').unwrap_or_default();
            if let Some(claim) = known.get(&Key::new(namespace, name)) {
                add(&claim);
            }
        }
    });
    let known = claims.clone();
    caches.on_resync(move || known.all().iter().for_each(|claim| enqueue(claim)));
    let client = context.account("pvc-protection-controller").client;
    let controller = ClaimProtection { waiting, client, claims, pods };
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
    type Key = String;
    const NAME: &'static str = "persistentvolumeclaim-protection";

    async fn reconcile(&self, namespace: &String) -> Result<Option<Duration>, Error> {
        let all = self.waiting.lock().remove(namespace).unwrap_or_default();
        let (due, mut later): (Waiting, Waiting) =
            all.into_iter().partition(|(_, it)| it.0 <= clock::now());
        let mut claims: Vec<_> = due.keys().filter_map(|key| self.claims.get(key)).collect();
        claims.retain(|claim| self.change_for(claim).is_some());
        let outcome = self.update_all(namespace, claims.clone()).await;
        if outcome.is_err() {
            for key in claims.iter().map(|claim| Key::of(&**claim)) {
                let pause = due[&key].1;
                later.insert(key, (clock::now() + pause, RETRY.after(pause)));
            }
        }
        let next = later.values().map(|it| it.0.saturating_duration_since(clock::now())).min();
        if next.is_some() {
            let mut waiting = self.waiting.lock();
            later.extend(waiting.remove(namespace).unwrap_or_default());
            waiting.insert(namespace.clone(), later);
        }
        outcome.map(|()| next)
    }
}

impl ClaimProtection {
    fn change_for(&self, claim: &PersistentVolumeClaim) -> Option<FinalizerChange> {
        let due = due(&claim.metadata, PVC_FINALIZER)?;
        let pods = self.pods.indexed("claim", &Key::of(claim).to_string());
        (due == FinalizerChange::Add || !pods.iter().any(|pod| uses(pod, claim))).then_some(due)
    }

    async fn update_all(
        &self,
        namespace: &str,
        claims: Vec<Arc<PersistentVolumeClaim>>,
    ) -> Result<(), Error> {
        if claims.iter().any(|claim| claim.metadata.deletion_timestamp.is_some()) {
            barrier::wait(&self.client, &self.pods, namespace).await?;
        }
        let updates = stream::iter(claims).map(|claim| self.update(claim));
        let outcomes: Vec<_> = updates.buffer_unordered(limits::WORKERS).collect().await;
        outcomes.into_iter().collect()
    }

    async fn update(&self, claim: Arc<PersistentVolumeClaim>) -> Result<(), Error> {
        let Some(due) = self.change_for(&claim) else { return Ok(()) };
        let (key, mut changed) = (Key::of(&*claim), (*claim).clone());
        change(&mut changed.metadata, PVC_FINALIZER, due);
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        api.replace(&key.name, &PostParams::default(), &changed).await?;
        Ok(())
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
