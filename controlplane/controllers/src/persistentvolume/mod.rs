//! The PersistentVolume controller: binds claims and reclaims released volumes. Provisioning is
//! left to external provisioners, which act on an annotation.

mod plan;
mod protection;
mod reconcile;
mod unused;

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::quantity::whole;
use kijabi_client::volumes::{class_of_volume, phase_of, volume_of};
use kijabi_client::{Cache, Key, WorkQueue};

pub(crate) use self::plan::policy_of;
use self::reconcile::Binder;
use crate::{Context, limits, worker};

/// Starts the binder and the protection controllers.
pub(crate) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let (claims, volumes) = (caches.of::<PersistentVolumeClaim>(), caches.of::<PersistentVolume>());
    let classes = caches.of::<StorageClass>();
    // A claim has a namespace and a volume has none, so one queue holds both.
    caches.resync::<PersistentVolumeClaim>(&queue);
    caches.resync::<PersistentVolume>(&queue);
    // Weak, because the volumes' subscriber holds the claims.
    let (to, all) = (queue.clone(), Arc::downgrade(&volumes));
    claims.subscribe(move |change| {
        let claim = change.latest();
        to.add(Key::of(&**claim));
        if let Some(volume) = volume_of(claim) {
            to.add(Key::new("", volume));
        }
        // A volume names its claim before the claim names the volume.
        let key = Key::of(&**claim).to_string();
        for volume in all.upgrade().iter().flat_map(|all| all.indexed("claim", &key)) {
            to.add(Key::of(&*volume));
        }
    });
    let (to, all) = (queue.clone(), claims.clone());
    volumes.subscribe(move |change| {
        let volume = change.latest();
        to.add(Key::of(&**volume));
        let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        if let Some(claim) = reference {
            let of = |part: &Option<String>| part.clone().unwrap_or_default();
            to.add(Key::new(of(&claim.namespace), of(&claim.name)));
        } else if phase_of(volume) == "Available" {
            enqueue_pending(&all, &to, class_of_volume(volume));
        }
    });
    let (to, all) = (queue.clone(), claims.clone());
    classes.subscribe(move |change| {
        for class in [change.latest().metadata.name.as_deref().unwrap_or_default(), ""] {
            enqueue_pending(&all, &to, class);
        }
    });
    announce_expansions(&claims, context.recorder("volume_expand"));
    let binder = Binder {
        client: context.client.clone(),
        claims,
        volumes,
        classes,
        pods: caches.of::<PodView>(),
        events: context.recorder("persistentvolume-controller"),
    };
    worker::spawn(context, caches, Arc::new(binder), queue, limits::WORKERS);
    protection::start(context);
    unused::start(&context.account("pvc-protection-controller"));
}

/// Records an event when a claim's request grows. Kubernetes' expand controller does no more for
/// volumes with an external resizer, and there are no others here.
fn announce_expansions(claims: &Cache<PersistentVolumeClaim>, events: Recorder) {
    let requested = |claim: &PersistentVolumeClaim| {
        claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage").map(whole)
    };
    claims.subscribe(move |change| {
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && old.metadata.uid == new.metadata.uid
            && requested(new) > requested(old)
        {
            let message = "waiting for an external controller to expand this PVC".to_owned();
            events.note(&**change.latest(), EventType::Normal, "ExternalExpanding", "", message);
        }
    });
}

/// Queues the unbound claims of a class.
fn enqueue_pending(claims: &Cache<PersistentVolumeClaim>, to: &WorkQueue<Key>, class: &str) {
    for claim in claims.indexed("pending", class) {
        to.add(Key::of(&*claim));
    }
}
