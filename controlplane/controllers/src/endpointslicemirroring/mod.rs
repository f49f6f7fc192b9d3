//! EndpointSlices for Endpoints that somebody wrote by hand.
//!
//! Owns: keeping the copies right. Must not know: pods. A newcomer's trap: what a Service selects is
//! nobody's to write; only Services without a selector have Endpoints of their own.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, PostParams, Preconditions};

use self::plan::MirrorWrite;
use crate::expectations::Expectations;
use crate::worker::{Error, Reconcile, ignore_not_found};
use crate::{Context, limits, worker};

struct Mirror {
    client: Client,
    services: Arc<Cache<Service>>,
    endpoints: Arc<Cache<Endpoints>>,
    slices: Arc<Cache<EndpointSlice>>,
    expectations: Arc<Expectations>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let expectations = Arc::new(Expectations::default());
    let caches = context.inputs();
    caches.of::<Service>().feed(&queue);
    caches.of::<Endpoints>().feed(&queue);
    let (to, expected) = (queue.clone(), expectations.clone());
    caches.of::<EndpointSlice>().subscribe(move |change| {
        let slice = change.latest();
        let Some(name) = plan::mirrored(slice) else { return };
        let key = Key::new(Key::of(&**slice).namespace, name);
        if change.old.is_none() {
            expected.created(&key);
        }
        to.add(key);
    });
    let controller = Arc::new(Mirror {
        client: context.client.clone(),
        services: caches.of::<Service>(),
        endpoints: caches.of::<Endpoints>(),
        slices: caches.of::<EndpointSlice>(),
        expectations,
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

impl Reconcile for Mirror {
    type Key = Key;
    const NAME: &'static str = "endpointslicemirroring";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        if !self.expectations.are_met(key) {
            return Ok(None);
        }
        let (service, endpoints) = (self.services.get(key), self.endpoints.get(key));
        let present = self.slices.indexed("mirror", &key.to_string());
        let api: Api<EndpointSlice> = Api::namespaced(self.client.clone(), &key.namespace);
        for step in plan::plan(service.as_deref(), endpoints.as_deref(), &present) {
            match step {
                MirrorWrite::Create(slice) => {
                    self.expectations.expect_creations(key, 1);
                    if let Err(error) = api.create(&PostParams::default(), &slice).await {
                        self.expectations.created(key);
                        return Err(error.into());
                    }
                }
                MirrorWrite::Replace(slice) => {
                    let name = slice.metadata.name.as_deref().unwrap_or_default();
                    api.replace(name, &PostParams::default(), &slice).await?;
                }
                MirrorWrite::Delete(slice) => {
                    let uid = slice.metadata.uid.clone();
                    let same = Preconditions { uid, resource_version: None };
                    let params = DeleteParams::default().preconditions(same);
                    let name = slice.metadata.name.as_deref().unwrap_or_default();
                    ignore_not_found(api.delete(name, &params).await)?;
                }
            }
        }
        Ok(None)
    }
}
