//! The caches of Services, EndpointSlices and Nodes that the proxy, DNS and pod environments share.
//!
//! Until they have synced, a Service may wrongly appear to have no endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::ANNOUNCED_BY;
use kijabi_client::cache::{Cache, IndexFn, Key, spawn_watch, spawn_watch_of};
use kijabi_common::ip::{Dual, Family};
use kijabi_common::tasks::Shutdown;
use kijabi_model::well_known::{HEADLESS_LABEL, SERVICE_LABEL, TRIGGER_TIME};
use kube::runtime::watcher;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::node_view::NodeView;
use crate::views;

/// The index of slices by their service.
const BY_SERVICE: &str = "service";
/// The index of services by their own address, and of slices by their endpoints' addresses.
const BY_ADDRESS: &str = "address";
/// The index of services by the node that announces their load balancer address.
const BY_ANNOUNCER: &str = "announcer";

/// Services, endpoints and Nodes of the whole cluster.
#[derive(Clone, Debug)]
pub struct Directory {
    /// The Services.
    pub services: Arc<Cache<Service>>,
    pub(crate) slices: Arc<Cache<EndpointSlice>>,
    pub(crate) nodes: Arc<Cache<NodeView>>,
}

/// The Services that changed, or whose endpoints did.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    keys: Mutex<BTreeSet<Key>>,
    /// For changed slices, the time of what has caused the change, in milliseconds since 1970.
    triggers: Mutex<BTreeMap<Key, (Family, i64)>>,
    more: Notify,
}

// === impl Directory ===

impl Default for Directory {
    fn default() -> Self {
        Self::new()
    }
}

impl Directory {
    /// Empty caches, without watches.
    pub fn new() -> Self {
        let by_service: IndexFn<EndpointSlice> = service_as_text;
        let slices = Cache::new(&[(BY_SERVICE, by_service), (BY_ADDRESS, addresses_of_endpoints)]);
        let by_address: IndexFn<Service> = address_of;
        let services = Cache::new(&[(BY_ADDRESS, by_address), (BY_ANNOUNCER, announcer_of)]);
        Self { services, slices, nodes: Cache::new(&[]) }
    }

    /// Starts the watches, which run until `shutdown`.
    pub fn follow(&self, client: &kube::Client, shutdown: &Shutdown) {
        let services = kube::Api::all(client.clone());
        let (cache, stop) = (self.services.clone(), shutdown.clone());
        spawn_watch("agent-services", services, watcher::Config::default(), cache, stop);
        let (cache, stop) = (self.slices.clone(), shutdown.clone());
        spawn_watch_of("agent-endpointslices", client.clone(), views::slices(), cache, stop);
        let (cache, stop) = (self.nodes.clone(), shutdown.clone());
        spawn_watch_of("agent-nodes", client.clone(), views::nodes(), cache, stop);
    }

    /// Calls `wake` whenever a Node comes, goes or changes in a way that matters to the network.
    pub(crate) fn on_node_change(&self, wake: impl Fn() + Send + Sync + 'static) {
        self.nodes.subscribe(move |change| match (&change.old, &change.new) {
            (Some(old), Some(new)) if !old.differs(new) => {}
            _ => wake(),
        });
    }

    /// Resolves when both kinds are listed.
    pub(crate) async fn wait_synced(&self) {
        self.services.wait_synced().await;
        self.slices.wait_synced().await;
    }

    /// Subscribes to changes, including those of a later initial list.
    pub(crate) fn changes(&self) -> Arc<Changes> {
        let changes = Arc::new(Changes::default());
        let sink = changes.clone();
        self.services.subscribe(move |change| sink.add([Key::of(&**change.latest())]));
        let sink = changes.clone();
        let since = kijabi_common::clock::wall_ms() as i64;
        self.slices.subscribe(move |change| {
            let [old, new] = [&change.old, &change.new].map(|it| trigger_time(it.as_ref()?));
            // What happened before this agent ran says nothing about its speed.
            if let Some(time) = new.filter(|time| *time >= since && new != old)
                && !is_headless(change.latest())
            {
                let family = Family::named(&change.latest().address_type).unwrap_or_default();
                sink.triggers.lock().entry(Key::of(&**change.latest())).or_insert((family, time));
            }
            // A slice may pass from one service to another.
            let both = [&change.old, &change.new].into_iter().flatten();
            sink.add(both.filter_map(|slice| service_of(slice)));
        });
        changes
    }

    /// The slices of a service, in the order of their names.
    pub(crate) fn slices_of(&self, service: &Key) -> Vec<Arc<EndpointSlice>> {
        self.slices.indexed(BY_SERVICE, &service.to_string())
    }

    /// The services that have this address.
    pub(crate) fn services_at(&self, address: &str) -> Vec<Arc<Service>> {
        self.services.indexed(BY_ADDRESS, address)
    }

    /// The services whose annotation names this node as their announcer.
    pub(crate) fn announced_by(&self, node: &str) -> Vec<Arc<Service>> {
        self.services.indexed(BY_ANNOUNCER, node)
    }

    /// The slices that have an endpoint at this address, each with its service.
    pub(crate) fn slices_at(&self, address: &str) -> Vec<(Key, Arc<EndpointSlice>)> {
        let slices = self.slices.indexed(BY_ADDRESS, address).into_iter();
        slices.filter_map(|slice| Some((service_of(&slice)?, slice))).collect()
    }
}

fn service_as_text(slice: &EndpointSlice) -> Vec<String> {
    service_of(slice).iter().map(Key::to_string).collect()
}

fn address_of(service: &Service) -> Vec<String> {
    cluster_ips(service).into_iter().flat_map(Dual::iter).map(|it| it.to_string()).collect()
}

/// `None` for a headless or ExternalName Service.
pub(crate) fn cluster_ips(service: &Service) -> Option<Dual<IpAddr>> {
    let spec = service.spec.as_ref().filter(|it| it.type_.as_deref() != Some("ExternalName"))?;
    let all = spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten());
    Dual::among(all.filter_map(|it| it.parse().ok()))
}

fn announcer_of(service: &Service) -> Vec<String> {
    service.metadata.annotations.iter().filter_map(|all| all.get(ANNOUNCED_BY).cloned()).collect()
}

fn addresses_of_endpoints(slice: &EndpointSlice) -> Vec<String> {
    let endpoints = slice.endpoints.iter().flatten();
    let addresses = endpoints.filter_map(|it| it.addresses.first()?.parse::<IpAddr>().ok());
    addresses.map(|it| it.to_string()).collect()
}

/// Whether a slice is only for DNS. kube-proxy goes by this label, whatever its value or the Service.
pub(crate) fn is_headless(slice: &EndpointSlice) -> bool {
    slice.metadata.labels.as_ref().is_some_and(|it| it.contains_key(HEADLESS_LABEL))
}

fn trigger_time(slice: &EndpointSlice) -> Option<i64> {
    let text = slice.metadata.annotations.as_ref()?.get(TRIGGER_TIME)?;
    text.parse().ok().map(jiff::Timestamp::as_millisecond)
}

fn service_of(slice: &EndpointSlice) -> Option<Key> {
    let name = slice.metadata.labels.as_ref()?.get(SERVICE_LABEL)?;
    Some(Key::new(slice.metadata.namespace.clone().unwrap_or_default(), name.clone()))
}

// === impl Changes ===

impl Changes {
    pub(crate) fn add(&self, keys: impl IntoIterator<Item = Key>) {
        self.keys.lock().extend(keys);
        self.more.notify_one();
    }

    /// What changed since the last call.
    pub(crate) fn take(&self) -> BTreeSet<Key> {
        std::mem::take(&mut *self.keys.lock())
    }

    /// When the changes of slices since the last call were caused.
    pub(crate) fn take_triggers(&self) -> BTreeMap<Key, (Family, i64)> {
        std::mem::take(&mut *self.triggers.lock())
    }

    /// Resolves when there may be something to take.
    pub(crate) async fn wait(&self) {
        self.more.notified().await;
    }
}

/// Whether the load balancer addresses of a Service are those of nodes. The controller says so in the
/// status, which the Service's owner cannot write.
pub(crate) fn has_node_addresses(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|it| it.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "kijabi.io/NodeAddresses")
}
