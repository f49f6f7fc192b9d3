//! The EndpointSlice controller.
//!
//! Slices have generated names, so one that is not cached yet would be created twice. `OwnWrites`
//! prevents that.

mod hints;
mod plan;
mod trigger;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::pod_view::PodView;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, PostParams, Preconditions};

use self::plan::SliceWrite;
use crate::consistency::{AlteredUpdates, OwnWrites};
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, service, suspects, worker};

struct EndpointSlices {
    client: Client,
    services: Arc<Cache<Service>>,
    pods: Arc<Cache<PodView>>,
    nodes: Arc<Cache<Node>>,
    slices: Arc<Cache<EndpointSlice>>,
    writes: OwnWrites<EndpointSlice>,
    altered: AlteredUpdates<EndpointSlice>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    caches.feed::<Service>(&queue);
    let to = queue.clone();
    caches.of::<EndpointSlice>().subscribe(move |change| {
        let Some(service) = plan::owner_of(change.latest()) else { return };
        let key = Key::new(Key::of(change.latest().as_ref()).namespace, service);
        to.add(key);
    });
    service::enqueue_on_pods(&caches.of::<PodView>(), &caches.of::<Service>(), &queue);
    suspects::wake(&caches.of(), caches.of(), caches.of(), queue.clone());
    enqueue_on_nodes(&caches.of::<Node>(), caches.of::<Service>(), queue.clone());
    let controller = Arc::new(EndpointSlices {
        client: context.client.clone(),
        services: caches.of::<Service>(),
        pods: caches.of::<PodView>(),
        nodes: caches.of::<Node>(),
        slices: caches.of::<EndpointSlice>(),
        writes: context.own_writes(),
        altered: AlteredUpdates::new(&caches.of::<EndpointSlice>(), is_same_slice),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

/// Queues the Services whose zones or hints a node's change may affect.
fn enqueue_on_nodes(
    nodes: &Cache<Node>,
    services: Arc<Cache<Service>>,
    queue: Arc<WorkQueue<Key>>,
) {
    nodes.subscribe(move |change| {
        let (old, new) = (change.old.as_deref(), change.new.as_deref());
        let has_moved =
            old.zip(new).is_some_and(|(old, new)| hints::zone_of(old) != hints::zone_of(new));
        if has_moved || old.and_then(hints::worker_cpu) != new.and_then(hints::worker_cpu) {
            for service in services.all().iter().filter(|it| has_moved || hints::is_auto(it)) {
                queue.add(Key::of(&**service));
            }
        }
    });
}

impl Reconcile for EndpointSlices {
    type Key = Key;
    const NAME: &'static str = "endpointslice";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        // The garbage collector removes the slices of a deleted Service.
        let Some(service) = self.services.get(key) else {
            self.writes.forget(key);
            return Ok(None);
        };
        self.writes.require(key).await?;
        let present = self.slices.indexed("service", &key.to_string());
        let mut pods = service::pods_of(&service, &self.pods);
        suspects::mark_not_ready(&service, &mut pods, &self.nodes);
        let zone_of = |node: &str| hints::zone_of(&*self.nodes.get(&Key::new("", node))?);
        let nodes = if hints::is_auto(&service) { self.nodes.all() } else { Vec::new() };
        for mut step in plan::plan(&service, &pods, &present, &hints::zone_cpu(&nodes), zone_of) {
            if let SliceWrite::Create(slice) | SliceWrite::Replace(slice) = &mut step {
                trigger::annotate(slice, &service, &pods, &present);
            }
            self.execute(step, key).await?;
        }
        Ok(None)
    }
}

pub(crate) fn is_same_slice(one: &EndpointSlice, other: &EndpointSlice) -> bool {
    one.metadata.labels == other.metadata.labels
        && one.endpoints.iter().flatten().eq(other.endpoints.iter().flatten())
        && one.ports.iter().flatten().eq(other.ports.iter().flatten())
}

impl EndpointSlices {
    async fn execute(&self, step: SliceWrite, key: &Key) -> Result<(), Error> {
        let api: Api<EndpointSlice> = Api::namespaced(self.client.clone(), &key.namespace);
        match step {
            SliceWrite::Create(slice) => {
                self.writes.written(key, api.create(&PostParams::default(), &slice).await)?;
            }
            SliceWrite::Replace(slice) if self.altered.repeats(&slice) => {}
            SliceWrite::Replace(slice) => {
                let name = slice.metadata.name.as_deref().unwrap_or_default();
                let answer = api.replace(name, &PostParams::default(), &slice).await;
                self.altered.record(*slice, &self.writes.replaced(key, answer)?);
            }
            SliceWrite::Delete { name, uid } => {
                let same = Preconditions { uid: Some(uid.clone()), resource_version: None };
                let params = DeleteParams::default().preconditions(same);
                let answer = api.delete(&name, &params).await;
                self.writes.deleted(key, &name, &uid, answer.as_ref().err());
                ignore_not_found(answer)?;
            }
        }
        Ok(())
    }
}
