//! LoadBalancer Services on bare metal. A Service gets an address from a pool, which one node
//! announces on the local network, or without a pool the nodes' own addresses.
//!
//! Pools are MetalLB's custom resources, and the controller is idle while MetalLB runs. An
//! annotation tells the agents which node announces an address.

mod on_nodes;
mod plan;
mod pool;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kijabi_client::cache::spawn_watch;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::{ANNOUNCED_BY, Cache, Key, WorkQueue, time};
use kijabi_common::ip::Dual;
use kijabi_common::tasks::Shutdown;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::watcher;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::on_nodes::{BEFORE_INGRESS, CONDITION, has_condition};
use self::plan::{Assignment, FROM_POOL, View, annotation, plan, status_addresses};
use self::pool::{IpAddressPool, L2Advertisement};
use crate::consistency::OwnWrites;
use crate::error::{Error, code_of, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, worker};

const BATCH_PERIOD: Duration = Duration::from_millis(50);
/// Poll interval while the pools are listed.
const POOL_SYNC_POLL: Duration = Duration::from_secs(1);
/// Addresses that an event names.
const EVENT_ADDRESSES_MAX: usize = 10;
/// The only queue key, since Services compete for addresses.
const ALL: &str = "all";
/// The conditions that this controller writes: type, reason and message.
const CONDITIONS: [(&str, &str, &str); 2] = [
    (CONDITION, "NoAddressPool", "The load balancer has the addresses of the nodes."),
    (BEFORE_INGRESS, "FirstHolder", "The load balancer has a port of the built-in ingress."),
];

struct LoadBalancers {
    client: Client,
    term: Shutdown,
    queue: Arc<WorkQueue<String>>,
    definitions: Arc<Cache<CustomResourceDefinition>>,
    services: Arc<Cache<Service>>,
    nodes: Arc<Cache<Node>>,
    slices: Arc<Cache<EndpointSlice>>,
    deployments: Arc<Cache<Deployment>>,
    ingresses: Arc<Cache<Ingress>>,
    classes: Arc<Cache<IngressClass>>,
    /// Watched once their CRD exists.
    pools: Mutex<Option<Pools>>,
    /// All under one key.
    writes: OwnWrites<Service>,
    events: Recorder,
}

#[derive(Clone)]
struct Pools {
    pools: Arc<Cache<IpAddressPool>>,
    advertisements: Arc<Cache<L2Advertisement>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<String>::new());
    let caches = context.inputs();
    let wake = |queue: &Arc<WorkQueue<String>>| {
        let queue = queue.clone();
        move || queue.add_after(ALL.to_owned(), BATCH_PERIOD)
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
        if change.old.as_deref().map(seen) != change.new.as_deref().map(seen) {
            look();
        }
    });
    let ingresses = caches.of::<Ingress>();
    let look = wake(&queue);
    ingresses.subscribe(move |_| look());
    let classes = caches.of::<IngressClass>();
    let look = wake(&queue);
    classes.subscribe(move |_| look());
    let look = wake(&queue);
    let services = caches.of::<Service>();
    caches.of::<EndpointSlice>().subscribe(move |change| {
        let key = service_of(change.latest());
        if key.and_then(|key| services.get(&key)).is_some_and(|it| is_local(&it)) {
            look();
        }
    });
    caches.on_resync(wake(&queue));
    let controller = Arc::new(LoadBalancers {
        client: context.client.clone(),
        term: context.term.clone(),
        queue: queue.clone(),
        definitions,
        services: caches.of::<Service>(),
        nodes: caches.of::<Node>(),
        slices: caches.of::<EndpointSlice>(),
        deployments: caches.of::<Deployment>(),
        ingresses,
        classes,
        pools: Mutex::default(),
        writes: context.own_writes().exclusive(),
        events: context.recorder("load-balancer"),
    });
    worker::spawn(context, caches, controller, queue, 1);
}

type Labels = BTreeMap<String, String>;

/// The parts of a Node that the plans depend on.
fn seen(node: &Node) -> ([bool; 2], Option<Dual<IpAddr>>, [Option<&Labels>; 2]) {
    let maps = [node.metadata.labels.as_ref(), node.metadata.annotations.as_ref()];
    (
        [crate::nodes::is_ready(node), crate::suspects::is_suspected(node)],
        on_nodes::addresses_of(node),
        maps,
    )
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
        let pools = self.pools();
        if pools.as_ref().is_some_and(|it| !it.pools.is_synced() || !it.advertisements.is_synced())
        {
            return Ok(Some(POOL_SYNC_POLL));
        }
        self.writes.require(&Key::default()).await?;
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
            pools: pools.as_ref().map(|it| it.pools.all()).unwrap_or_default(),
            advertisements: pools.as_ref().map(|it| it.advertisements.all()).unwrap_or_default(),
            nodes: self.nodes.all(),
            slices,
        };
        let is_in_charge = !self.has_metallb();
        let is_on_nodes = view.pools.is_empty() && on_nodes::is_enabled(&view.nodes);
        let uses_pools = is_in_charge && !is_on_nodes && pools.is_some();
        let is_marked = |it: &&Arc<Service>| CONDITIONS.iter().any(|own| has_condition(it, own.0));
        let mut outcome = Ok(());
        for service in view.services.iter().filter(is_marked) {
            if !(is_in_charge && (is_on_nodes || uses_pools) && plan::is_ours(service)) {
                outcome = outcome.and(self.write_status(service, &[], &[]).await);
            }
        }
        if uses_pools {
            for (service, assignment) in plan(&view) {
                // The plan never assigns an address that is still in another Service's status.
                outcome = outcome.and(self.assign(&service, &assignment).await);
            }
        } else if is_in_charge && is_on_nodes {
            self.assign_node_addresses(&view).await?;
        }
        outcome.map(|()| None)
    }
}

// === impl LoadBalancers ===

impl LoadBalancers {
    /// The pools' caches, which start when their CRD first appears.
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
                move || queue.add_after(ALL.to_owned(), BATCH_PERIOD)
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

    /// Whether there is an Ingress for the built-in controller.
    fn has_ingress(&self) -> bool {
        let is_built_in = |name: &String| {
            let class = self.classes.get(&Key::new("", name.clone()));
            class.is_some_and(|it| {
                it.spec.as_ref().and_then(|it| it.controller.as_deref()) == Some("kijabi/ingress")
            })
        };
        self.ingresses.all().iter().any(|ingress| {
            let class = ingress.spec.as_ref().and_then(|it| it.ingress_class_name.as_ref());
            let notes = ingress.metadata.annotations.as_ref();
            class.or_else(|| notes?.get("kubernetes.io/ingress.class")).is_some_and(is_built_in)
        })
    }

    async fn assign(&self, service: &Service, assignment: &Assignment) -> Result<(), Error> {
        self.warn(service, assignment.problem.as_deref());
        self.annotate(service, assignment).await?;
        self.write_status(service, &assignment.addresses, &[]).await?;
        let before = annotation(service, ANNOUNCED_BY);
        if let Some(node) = assignment.node.as_deref().filter(|it| before != Some(*it)) {
            let message = format!("announcing from node \"{node}\" with protocol \"layer2\"");
            self.events.note(service, EventType::Normal, "nodeAssigned", "", message);
        }
        Ok(())
    }

    async fn assign_node_addresses(&self, view: &View) -> Result<(), Error> {
        let is_kept = view.services.iter().any(|it| on_nodes::keeps_ingress_port(view, it));
        let ingress_is_open = self.has_ingress() && !is_kept;
        let mut outcome = Ok(());
        for (service, addresses) in on_nodes::plan(view, ingress_is_open) {
            self.warn(&service, addresses.as_ref().err().map(String::as_str));
            let mut holding = Vec::from_iter(addresses.is_ok().then_some(CONDITION));
            let is_first = addresses.is_ok() && !ingress_is_open;
            if (is_first && on_nodes::wants_ingress_port(view, &service))
                || on_nodes::keeps_ingress_port(view, &service)
            {
                holding.push(BEFORE_INGRESS);
            }
            // The status comes first: without its annotation, a pool's address looks like a cloud's.
            let addresses = Vec::from_iter(addresses.unwrap_or_default());
            let given = match self.write_status(&service, &addresses, &holding).await {
                Ok(()) => self.annotate(&service, &Assignment::default()).await,
                failed => failed,
            };
            outcome = outcome.and(given);
        }
        outcome
    }

    fn warn(&self, service: &Service, problem: Option<&str>) {
        if let Some(problem) = problem {
            let message = format!("Failed to allocate IP for \"{}\": {problem}", Key::of(service));
            self.events.note(service, EventType::Warning, "AllocationFailed", "", message);
        }
    }

    async fn annotate(&self, service: &Service, assignment: &Assignment) -> Result<(), Error> {
        let is_same =
            |name: &str, value: &Option<String>| annotation(service, name) == value.as_deref();
        if is_same(FROM_POOL, &assignment.pool) && is_same(ANNOUNCED_BY, &assignment.node) {
            return Ok(());
        }
        let key = Key::of(service);
        let api: Api<Service> = Api::namespaced(self.client.clone(), &key.namespace);
        let annotations = json!({FROM_POOL: assignment.pool, ANNOUNCED_BY: assignment.node});
        let patch = json!({"metadata": {"uid": service.metadata.uid, "annotations": annotations}});
        let answer = api.patch(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await;
        Ok(ignore_deleted(self.writes.written(&Key::default(), answer))?)
    }

    /// Writes the addresses into the status, together with those of [`CONDITIONS`] that hold.
    async fn write_status(
        &self,
        service: &Service,
        addresses: &[IpAddr],
        holding: &[&str],
    ) -> Result<(), Error> {
        let is_right = |kind: &str| has_condition(service, kind) == holding.contains(&kind);
        if status_addresses(service) == addresses && CONDITIONS.iter().all(|own| is_right(own.0)) {
            return Ok(());
        }
        let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let mut status = json!({"loadBalancer": {"ingress": ingress}});
        let before = service.status.iter().flat_map(|it| it.conditions.iter().flatten());
        let (own, others): (Vec<_>, Vec<_>) =
            before.partition(|it| CONDITIONS.iter().any(|own| it.type_ == own.0));
        let mut conditions: Vec<Value> = others.into_iter().map(|it| json!(it)).collect();
        for (kind, reason, message) in CONDITIONS.into_iter().filter(|it| holding.contains(&it.0)) {
            let known = own.iter().find(|it| it.type_ == kind);
            let since = known.map_or_else(time::now_time, |it| it.last_transition_time.clone());
            conditions.push(json!({"type": kind, "status": "True", "reason": reason,
                "message": message, "lastTransitionTime": since}));
        }
        status["conditions"] = if conditions.is_empty() { Value::Null } else { json!(conditions) };
        let key = Key::of(service);
        let api: Api<Service> = Api::namespaced(self.client.clone(), &key.namespace);
        let patch =
            Patch::Merge(json!({"metadata": {"uid": service.metadata.uid}, "status": status}));
        let answer = api.patch_status(&key.name, &PatchParams::default(), &patch).await;
        ignore_deleted(self.writes.written(&Key::default(), answer))?;
        if !addresses.is_empty() {
            let named: Vec<_> =
                addresses.iter().take(EVENT_ADDRESSES_MAX).map(ToString::to_string).collect();
            let message = format!("Assigned IP {named:?}");
            self.events.note(service, EventType::Normal, "IPAllocated", "", message);
        }
        Ok(())
    }
}

/// Also ignores the conflict with a recreated object.
fn ignore_deleted<T>(outcome: kube::Result<T>) -> kube::Result<()> {
    match outcome {
        Err(error) if code_of(&error) == 409 => Ok(()),
        outcome => ignore_not_found(outcome),
    }
}
