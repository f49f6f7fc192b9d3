//! Load balancers on bare metal: addresses from pools, for which one node answers on the local network.
//!
//! Owns: the addresses in the status of services of the type LoadBalancer. Pools are MetalLB's custom
//! resources; nothing happens until somebody defines those, nor while MetalLB itself runs. The nodes'
//! agents answer for the addresses, as an annotation says.

mod plan;
mod pool;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kijabi_client::cache::spawn_watch;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::{ANNOUNCED_BY, Cache, Key, WorkQueue};
use kijabi_common::tasks::Shutdown;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::watcher;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::plan::{FROM_POOL, Share, View, annotation, plan, shown};
use self::pool::{IpAddressPool, L2Advertisement};
use crate::worker::{Error, Reconcile, code_of, ignore_not_found};
use crate::{Context, worker};

/// Changes within this time are looked at together.
const GATHER: Duration = Duration::from_millis(50);
/// Poll interval while the pools are listed.
const LISTED_LOOK: Duration = Duration::from_secs(1);
/// All services are one piece of work: they share the addresses.
const ALL: &str = "all";

struct LoadBalancers {
    client: Client,
    term: Shutdown,
    queue: Arc<WorkQueue<String>>,
    definitions: Arc<Cache<CustomResourceDefinition>>,
    services: Arc<Cache<Service>>,
    nodes: Arc<Cache<Node>>,
    slices: Arc<Cache<EndpointSlice>>,
    deployments: Arc<Cache<Deployment>>,
    /// Followed once they are defined.
    pools: Mutex<Option<Pools>>,
    events: Recorder,
}

#[derive(Clone)]
struct Pools {
    pools: Arc<Cache<IpAddressPool>>,
    advertisements: Arc<Cache<L2Advertisement>>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<String>::new());
    let caches = context.inputs();
    let wake = |queue: &Arc<WorkQueue<String>>| {
        let queue = queue.clone();
        move || queue.add_after(ALL.to_owned(), GATHER)
    };
    let definitions =
        caches.selected::<CustomResourceDefinition>("controllers-pool-definition", |client| {
            (
                Api::all(client),
                watcher::Config::default().fields(&format!("metadata.name={}", pool::DEFINITION)),
            )
        });
    let look = wake(&queue);
    definitions.subscribe(move |_| look());
    let look = wake(&queue);
    caches.of::<Service>().subscribe(move |change| {
        let is_balancer = |it: &Option<Arc<Service>>| {
            let spec = it.as_ref().and_then(|service| service.spec.as_ref());
            spec.is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
        };
        if is_balancer(&change.old) || is_balancer(&change.new) {
            look();
        }
    });
    let look = wake(&queue);
    caches.of::<Node>().subscribe(move |change| {
        let seen = |node: &Option<Arc<Node>>| {
            let node = node.as_ref()?;
            Some((plan::is_ready(node), node.metadata.labels.clone()))
        };
        if seen(&change.old) != seen(&change.new) {
            look();
        }
    });
    let look = wake(&queue);
    let services = caches.of::<Service>();
    caches.of::<EndpointSlice>().subscribe(move |change| {
        let key = service_of(change.latest());
        if key.and_then(|key| services.get(&key)).is_some_and(|it| is_local(&it)) {
            look();
        }
    });
    let controller = Arc::new(LoadBalancers {
        client: context.client.clone(),
        term: context.term.clone(),
        queue: queue.clone(),
        definitions,
        services: caches.of::<Service>(),
        nodes: caches.of::<Node>(),
        slices: caches.of::<EndpointSlice>(),
        deployments: caches.of::<Deployment>(),
        pools: Mutex::default(),
        events: context.recorder("load-balancer"),
    });
    worker::spawn(context, caches, controller, queue, 1);
}

fn is_local(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

fn service_of(slice: &EndpointSlice) -> Option<Key> {
    let name = slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
    Some(Key::new(slice.metadata.namespace.clone()?, name))
}

impl Reconcile for LoadBalancers {
    type Key = String;
    const NAME: &'static str = "load-balancer";

    async fn reconcile(&self, _: &String) -> Result<Option<Duration>, Error> {
        let Some(pools) = self.pools() else { return Ok(None) };
        if !pools.pools.is_synced() || !pools.advertisements.is_synced() {
            return Ok(Some(LISTED_LOOK));
        }
        if self.has_metallb() {
            return Ok(None);
        }
        let services = self.services.all();
        let mut slices = BTreeMap::<Key, Vec<Arc<EndpointSlice>>>::new();
        if services.iter().any(|service| is_local(service)) {
            for slice in self.slices.all() {
                if let Some(key) = service_of(&slice) {
                    slices.entry(key).or_default().push(slice);
                }
            }
        }
        let view = View {
            services,
            pools: pools.pools.all(),
            advertisements: pools.advertisements.all(),
            nodes: self.nodes.all(),
            slices,
        };
        for (service, share) in plan(&view) {
            self.give(&service, &share).await?;
        }
        Ok(None)
    }
}

// === impl LoadBalancers ===

impl LoadBalancers {
    /// The pools, followed from the first time that they are defined.
    fn pools(&self) -> Option<Pools> {
        let mut known = self.pools.lock();
        let is_served = |definition: &Arc<CustomResourceDefinition>| {
            let status = definition.status.as_ref().and_then(|it| it.conditions.as_ref());
            let mut all = status.into_iter().flatten();
            all.any(|one| one.type_ == "Established" && one.status == "True")
        };
        if known.is_none() && self.definitions.all().iter().any(is_served) {
            let pools = Pools { pools: Cache::new(&[]), advertisements: Cache::new(&[]) };
            let look = || {
                let queue = self.queue.clone();
                move || queue.add_after(ALL.to_owned(), GATHER)
            };
            let (of_pools, of_advertisements) = (look(), look());
            pools.pools.subscribe(move |_| of_pools());
            pools.advertisements.subscribe(move |_| of_advertisements());
            let config = watcher::Config::default;
            let api = Api::all(self.client.clone());
            spawn_watch("controllers-pools", api, config(), pools.pools.clone(), self.term.clone());
            let (api, cache) = (Api::all(self.client.clone()), pools.advertisements.clone());
            spawn_watch("controllers-l2", api, config(), cache, self.term.clone());
            *known = Some(pools);
        }
        known.clone()
    }

    /// Whether MetalLB's own controller takes care of the pools.
    fn has_metallb(&self) -> bool {
        self.deployments.all().iter().any(|one| {
            let labels = one.metadata.labels.as_ref();
            let is =
                |label: &str| labels.and_then(|it| it.get(label)).is_some_and(|it| it == "metallb");
            is("app") || is("app.kubernetes.io/name")
        })
    }

    async fn give(&self, service: &Arc<Service>, share: &Share) -> Result<(), Error> {
        let key = Key::of(&**service);
        if let Some(problem) = &share.problem {
            let message = format!("Failed to allocate IP for \"{key}\": {problem}");
            self.events.note(&**service, EventType::Warning, "AllocationFailed", "", message);
        }
        let api: Api<Service> = Api::namespaced(self.client.clone(), &key.namespace);
        let uid = &service.metadata.uid;
        let params = PatchParams::default();
        let is_same =
            |name: &str, value: &Option<String>| annotation(service, name) == value.as_deref();
        if !is_same(FROM_POOL, &share.pool) || !is_same(ANNOUNCED_BY, &share.node) {
            let annotations = json!({FROM_POOL: share.pool, ANNOUNCED_BY: share.node});
            let patch = json!({"metadata": {"uid": uid, "annotations": annotations}});
            gone_is_fine(api.patch(&key.name, &params, &Patch::Merge(patch)).await)?;
        }
        if shown(service).as_slice() != share.address.as_slice() {
            let ingress: Vec<Value> = share.address.iter().map(|ip| json!({"ip": ip})).collect();
            let status = json!({"loadBalancer": {"ingress": ingress}});
            let patch = Patch::Merge(json!({"metadata": {"uid": uid}, "status": status}));
            gone_is_fine(api.patch_status(&key.name, &params, &patch).await)?;
            if let Some(address) = share.address {
                let message = format!("Assigned IP [\"{address}\"]");
                self.events.note(&**service, EventType::Normal, "IPAllocated", "", message);
            }
        }
        if let Some(node) = share.node.as_ref().filter(|_| !is_same(ANNOUNCED_BY, &share.node)) {
            let message = format!("announcing from node \"{node}\" with protocol \"layer2\"");
            self.events.note(&**service, EventType::Normal, "nodeAssigned", "", message);
        }
        Ok(())
    }
}

/// So is another one of the same name.
fn gone_is_fine<T>(outcome: kube::Result<T>) -> kube::Result<()> {
    match outcome {
        Err(error) if code_of(&error) == 409 => Ok(()),
        outcome => ignore_not_found(outcome),
    }
}
