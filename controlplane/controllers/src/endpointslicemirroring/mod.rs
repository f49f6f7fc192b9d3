//! Mirrors the custom Endpoints of Services without a selector to EndpointSlices.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, PostParams, Preconditions};

use self::plan::MirrorWrite;
use crate::consistency::{AlteredUpdates, OwnWrites};
use crate::endpointslice::is_same_slice;
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

struct Mirror {
    client: Client,
    services: Arc<Cache<Service>>,
    endpoints: Arc<Cache<Endpoints>>,
    slices: Arc<Cache<EndpointSlice>>,
    writes: OwnWrites<EndpointSlice>,
    altered: AlteredUpdates<EndpointSlice>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    caches.feed::<Service>(&queue);
    caches.feed::<Endpoints>(&queue);
    let to = queue.clone();
    caches.of::<EndpointSlice>().subscribe(move |change| {
        let slice = change.latest();
        let Some(name) = plan::mirrored(slice) else { return };
        let key = Key::new(Key::of(&**slice).namespace, name);
        to.add(key);
    });
    let controller = Arc::new(Mirror {
        client: context.client.clone(),
        services: caches.of::<Service>(),
        endpoints: caches.of::<Endpoints>(),
        slices: caches.of::<EndpointSlice>(),
        writes: context.own_writes(),
        altered: AlteredUpdates::new(&caches.of::<EndpointSlice>(), |one, other| {
            is_same_slice(one, other) && one.metadata.annotations == other.metadata.annotations
        }),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

impl Reconcile for Mirror {
    type Key = Key;
    const NAME: &'static str = "endpointslicemirroring";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        self.writes.require(key).await?;
        let (service, endpoints) = (self.services.get(key), self.endpoints.get(key));
        let present = self.slices.indexed("mirror", &key.to_string());
        let api: Api<EndpointSlice> = Api::namespaced(self.client.clone(), &key.namespace);
        for step in plan::plan(service.as_deref(), endpoints.as_deref(), &present) {
            match step {
                MirrorWrite::Create(slice) => {
                    self.writes.written(key, api.create(&PostParams::default(), &slice).await)?;
                }
                MirrorWrite::Replace(slice) if self.altered.repeats(&slice) => {}
                MirrorWrite::Replace(slice) => {
                    let name = slice.metadata.name.as_deref().unwrap_or_default();
                    let answer = api.replace(name, &PostParams::default(), &slice).await;
                    self.altered.record(*slice, &self.writes.replaced(key, answer)?);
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
