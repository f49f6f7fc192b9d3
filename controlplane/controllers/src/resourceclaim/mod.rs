//! The ResourceClaim controller (KEP-4381): generates claims from templates for new pods, and releases
//! and deallocates claims whose pods are done.

mod plan;
mod reconcile;

use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use kijabi_client::cache::IndexFn;
use kijabi_client::pod_view::PodView;
use kijabi_client::resource_claims::{consumers_of, devices_of};
use kijabi_client::{Key, WorkQueue};

use self::reconcile::ResourceClaims;
use crate::caches::Watched;
use crate::owner::controller_uid;
use crate::{Context, refused};

/// An item of the work queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Pod(Key),
    Claim(Key),
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pod(key) => write!(f, "pod:{key}"),
            Self::Claim(key) => write!(f, "claim:{key}"),
        }
    }
}

impl refused::Namespaced for Work {
    fn namespace(&self) -> &str {
        let (Self::Pod(key) | Self::Claim(key)) = self;
        &key.namespace
    }
}

impl Watched for ResourceClaim {
    const NAME: &'static str = "controllers-resourceclaims";

    /// `pod` (uids of the owner and the consumers), `pool` (driver/pool of each device).
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[
        ("pod", |claim| {
            let consumers = consumers_of(claim).iter().map(|consumer| consumer.uid.clone());
            consumers.chain(controller_uid(claim)).collect()
        }),
        ("pool", |claim| {
            devices_of(claim).iter().map(|it| format!("{}/{}", it.driver, it.pool)).collect()
        }),
    ];
}

impl Watched for ResourceClaimTemplate {
    const NAME: &'static str = "controllers-resourceclaimtemplates";
}

pub(crate) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Work>::new());
    let (pods, claims) = (caches.of::<PodView>(), caches.of::<ResourceClaim>());
    let templates = caches.of::<ResourceClaimTemplate>();
    let (to, all) = (queue.clone(), claims.clone());
    pods.subscribe(move |change| {
        if change.latest().resource_claims().next().is_some() {
            to.add(Work::Pod(Key::of(&**change.latest())));
        }
        let uid = change.old.as_ref().and_then(|pod| pod.metadata.uid.as_deref());
        for claim in all.indexed("pod", uid.unwrap_or_default()) {
            to.add(Work::Claim(Key::of(&*claim)));
        }
    });
    let (to, all) = (queue.clone(), pods.clone());
    let enqueue_users = move |key: &Key| {
        for pod in all.indexed("resourceclaim", &key.to_string()) {
            to.add(Work::Pod(Key::of(&*pod)));
        }
    };
    let (to, enqueue) = (queue.clone(), enqueue_users.clone());
    claims.subscribe(move |change| {
        let key = Key::of(&**change.latest());
        enqueue(&key);
        to.add(Work::Claim(key));
    });
    templates.subscribe(move |change| enqueue_users(&Key::of(&**change.latest())));
    let (to, all) = (queue.clone(), claims.clone());
    caches.on_resync(move || {
        all.all().iter().for_each(|claim| to.add(Work::Claim(Key::of(&**claim))));
    });
    let (client, events) = (context.client.clone(), context.recorder("resource_claim"));
    let controller = ResourceClaims { client, pods, claims, templates, events };
    refused::spawn(context, caches, Arc::new(controller), queue);
}
