//! The Endpoints controller. It leaves alone the Endpoints of Services without a selector.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Node, Service};
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, PostParams};

use self::plan::EndpointsWrite;
use crate::consistency::{AlteredUpdates, OwnWrites};
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, service, suspects, worker};

struct EndpointsController {
    client: Client,
    services: Arc<Cache<Service>>,
    pods: Arc<Cache<PodView>>,
    nodes: Arc<Cache<Node>>,
    endpoints: Arc<Cache<Endpoints>>,
    writes: OwnWrites<Endpoints>,
    altered: AlteredUpdates<Endpoints>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    caches.feed::<Service>(&queue);
    caches.feed::<Endpoints>(&queue);
    service::enqueue_on_pods(&caches.of::<PodView>(), &caches.of::<Service>(), &queue);
    suspects::wake(&caches.of(), caches.of(), caches.of(), queue.clone());
    let controller = Arc::new(EndpointsController {
        client: context.client.clone(),
        services: caches.of::<Service>(),
        pods: caches.of::<PodView>(),
        nodes: caches.of::<Node>(),
        endpoints: caches.of::<Endpoints>(),
        writes: context.own_writes(),
        altered: AlteredUpdates::new(&caches.of::<Endpoints>(), |one, other| {
            one.metadata.labels == other.metadata.labels && one.subsets == other.subsets
        }),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

impl Reconcile for EndpointsController {
    type Key = Key;
    const NAME: &'static str = "endpoints";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        self.writes.require(key).await?;
        let service = self.services.get(key);
        let present = self.endpoints.get(key);
        let mut pods = Vec::new();
        if let Some(service) = &service {
            pods = service::pods_of(service, &self.pods);
            suspects::mark_not_ready(service, &mut pods, &self.nodes);
        }
        let api: Api<Endpoints> = Api::namespaced(self.client.clone(), &key.namespace);
        match plan::plan(service.as_deref(), &pods, present.as_deref()) {
            None => {}
            Some(EndpointsWrite::Create(endpoints)) => {
                self.writes.written(key, api.create(&PostParams::default(), &endpoints).await)?;
            }
            Some(EndpointsWrite::Replace(endpoints)) if self.altered.repeats(&endpoints) => {}
            Some(EndpointsWrite::Replace(endpoints)) => {
                let answer = api.replace(&key.name, &PostParams::default(), &endpoints).await;
                self.altered.record(*endpoints, &self.writes.replaced(key, answer)?);
            }
            Some(EndpointsWrite::Delete) => {
                ignore_not_found(api.delete(&key.name, &DeleteParams::default()).await)?;
            }
        }
        Ok(None)
    }
}
