//! The shared informer caches and their indexes: one watch per kind, however many controllers read
//! it.
//!
//! A cache is created on first use, and a controller waits only for those that it asked for. The
//! watches are independent, so one cache may be ahead of another.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim,
    ReplicationController, ResourceQuota, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::storage::v1::{
    CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kijabi_client::cache::{IndexFn, compact, spawn_watch_with};
use kijabi_client::level::spawn_watch_since;
use kijabi_client::pod_view::PodView;
use kijabi_client::volumes::{class_of_claim, class_of_volume, volume_of};
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_credentials::token;
use kijabi_model::version::Level;
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::consistency::resync;
use crate::owner::{controller_of, controller_uid};
use crate::pods;

/// A kind that controllers watch.
pub(crate) trait Watched:
    Resource<DynamicType = ()> + Clone + DeserializeOwned + fmt::Debug + Send + Sync + 'static
{
    /// Names the watch.
    const NAME: &'static str;

    /// The indexes of its cache.
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[];

    /// The API level that introduced the kind. Below it the cache is empty.
    const SINCE: Option<Level> = None;

    /// The objects to watch.
    fn selection(client: Client) -> (Api<Self>, Config) {
        (Api::all(client), Config::default())
    }

    /// Decodes an object, dropping what no controller reads.
    fn decode(text: &str) -> serde_json::Result<Self> {
        serde_json::from_str(text).map(compact)
    }
}

type StartWatch = Box<dyn FnOnce(&Client, &Shutdown) + Send>;

/// A cache of any kind.
pub(crate) trait AnyCache: Any + Send + Sync {
    fn unsubscribe_all(&self);
}

impl<K: Watched> AnyCache for Cache<K> {
    fn unsubscribe_all(&self) {
        Cache::unsubscribe_all(self);
    }
}

struct Entry {
    cache: Arc<dyn AnyCache>,
    /// Taken when the watch starts.
    start: Option<StartWatch>,
}

/// The caches that were asked for.
#[derive(Default)]
pub(crate) struct Caches(Mutex<BTreeMap<&'static str, Entry>>);

/// The caches of one controller.
pub(crate) struct Inputs<'a> {
    caches: &'a Caches,
    listed: RefCell<Vec<watch::Receiver<bool>>>,
    resyncs: RefCell<Vec<Box<dyn Fn() + Send>>>,
}

// === impl Caches ===

impl Caches {
    /// The cache of a kind, for a controller that does not wait for its first list.
    pub(crate) fn of<K: Watched>(&self) -> Arc<Cache<K>> {
        self.selected(K::NAME, K::selection)
    }

    /// The cache of some objects of a kind, by the name of its watch.
    fn selected<K: Watched>(
        &self,
        name: &'static str,
        selection: fn(Client) -> (Api<K>, Config),
    ) -> Arc<Cache<K>> {
        let mut all = self.0.lock();
        let made = all.entry(name).or_insert_with(|| {
            let cache = Cache::<K>::new(K::INDEXES);
            let watched = cache.clone();
            let start: StartWatch = Box::new(move |client: &Client, term: &Shutdown| {
                let (api, config) = selection(client.clone());
                if let Some(level) = K::SINCE {
                    spawn_watch_since(level, name, (api, config), watched, term.clone());
                } else {
                    spawn_watch_with(name, api, config, watched, term.clone(), K::decode);
                }
            });
            Entry { cache, start: Some(start) }
        });
        let cache: Arc<dyn Any + Send + Sync> = made.cache.clone();
        cache.downcast().expect("each name belongs to one kind")
    }

    /// Starts the watches, after all controllers have subscribed, so that none misses a change. They
    /// end with `term`.
    pub(crate) fn watch(&self, client: &Client, term: &Shutdown) {
        for made in self.0.lock().values_mut() {
            if let Some(start) = made.start.take() {
                start(client, term);
            }
        }
    }

    /// The caches that were asked for, by the names of their watches.
    pub(crate) fn all(&self) -> Vec<(&'static str, Arc<dyn AnyCache>)> {
        self.0.lock().iter().map(|(name, made)| (*name, made.cache.clone())).collect()
    }
}

// === impl Inputs ===

impl<'a> Inputs<'a> {
    pub(crate) fn new(caches: &'a Caches) -> Self {
        Self { caches, listed: RefCell::default(), resyncs: RefCell::default() }
    }

    /// The cache of a kind. The controller will wait for its first list.
    pub(crate) fn of<K: Watched>(&self) -> Arc<Cache<K>> {
        self.waited_for(self.caches.of::<K>())
    }

    /// The same for other objects of the kind than [`Watched::selection`], under a name of their own.
    pub(crate) fn selected<K: Watched>(
        &self,
        name: &'static str,
        selection: fn(Client) -> (Api<K>, Config),
    ) -> Arc<Cache<K>> {
        self.waited_for(self.caches.selected(name, selection))
    }

    /// The controller will also wait until this is true.
    pub(crate) fn wait_for(&self, condition: watch::Receiver<bool>) {
        self.listed.borrow_mut().push(condition);
    }

    fn waited_for<K: Watched>(&self, cache: Arc<Cache<K>>) -> Arc<Cache<K>> {
        self.listed.borrow_mut().push(cache.synced());
        cache
    }

    /// Queues the key of each object of a kind when it changes, and at each resync.
    pub(crate) fn feed<K: Watched>(&self, queue: &Arc<WorkQueue<Key>>) {
        self.caches.of::<K>().feed(queue);
        self.resync::<K>(queue);
    }

    /// Queues the keys of all objects of a kind after any of these caches has relisted, and periodically.
    pub(crate) fn resync<K: Watched>(&self, queue: &Arc<WorkQueue<Key>>) {
        let (cache, queue) = (self.of::<K>(), queue.clone());
        let queue_all = move || cache.all().iter().for_each(|object| queue.add(Key::of(&**object)));
        self.on_resync(queue_all);
    }

    /// The same for a controller whose keys are not those of one kind.
    pub(crate) fn on_resync(&self, queue_all: impl Fn() + Send + 'static) {
        self.resyncs.borrow_mut().push(Box::new(queue_all));
    }

    /// Starts the resyncs. Each of the results is true once a cache's first list is in.
    pub(crate) fn start(self, name: &'static str, term: &Shutdown) -> Vec<watch::Receiver<bool>> {
        let listed = self.listed.into_inner();
        for queue_all in self.resyncs.into_inner() {
            tasks::spawn_until(name, term.clone(), resync::run(listed.clone(), queue_all));
        }
        listed
    }
}

// === The kinds ===

impl Watched for PodView {
    const NAME: &'static str = "controllers-pods";

    /// `owner` (uid of the controller), `orphan` (namespace, of pods without one), `node`, `claim`
    /// (namespace/name of each claim it uses), `label`.
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[
        ("owner", controller_uid),
        ("orphan", orphan_namespace),
        ("node", |pod| vec![pods::node_of(pod).to_owned()]),
        ("claim", pods::claims_of),
        ("label", pods::label_index),
        ("resourceclaim", pods::resource_claims_of),
    ];

    fn decode(text: &str) -> serde_json::Result<Self> {
        Self::decode(text)
    }
}

impl Watched for PersistentVolumeClaim {
    const NAME: &'static str = "controllers-claims";

    /// `pending` (class, of claims without a volume).
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[("pending", |claim| {
        let waits = volume_of(claim).is_none();
        waits.then(|| class_of_claim(claim).to_owned()).into_iter().collect()
    })];
}

impl Watched for PersistentVolume {
    const NAME: &'static str = "controllers-volumes";

    /// `free` (class, of volumes without a `claimRef`), `claim` (namespace/name, of the others).
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[
        ("free", |volume| match claim_of(volume) {
            None => vec![class_of_volume(volume).to_owned()],
            Some(_) => Vec::new(),
        }),
        ("claim", |volume| claim_of(volume).into_iter().collect()),
    ];
}

fn claim_of(volume: &PersistentVolume) -> Option<String> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(format!("{}/{}", claim.namespace.as_deref()?, claim.name.as_deref()?))
}

impl Watched for CSIDriver {
    const NAME: &'static str = "controllers-csidrivers";
}

impl Watched for VolumeAttributesClass {
    const NAME: &'static str = "controllers-attributesclasses";
}

impl Watched for VolumeAttachment {
    const NAME: &'static str = "controllers-attachments";

    /// `node`, and `volume` (name of the PersistentVolume).
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[
        ("node", |one| vec![one.spec.node_name.clone()]),
        ("volume", |one| one.spec.source.persistent_volume_name.iter().cloned().collect()),
    ];
}

impl Watched for StorageClass {
    const NAME: &'static str = "controllers-storageclasses";
}

impl Watched for ReplicaSet {
    const NAME: &'static str = "controllers-replicasets";

    const INDEXES: &'static [(&'static str, IndexFn<Self>)] =
        &[("owner", controller_uid), ("orphan", orphan_namespace)];
}

impl Watched for Ingress {
    const NAME: &'static str = "controllers-ingresses";
}

impl Watched for IngressClass {
    const NAME: &'static str = "controllers-ingressclasses";
}

impl Watched for Deployment {
    const NAME: &'static str = "controllers-deployments";
}

impl Watched for DaemonSet {
    const NAME: &'static str = "controllers-daemonsets";
}

impl Watched for StatefulSet {
    const NAME: &'static str = "controllers-statefulsets";
}

impl Watched for ReplicationController {
    const NAME: &'static str = "controllers-replicationcontrollers";
}

impl Watched for Job {
    const NAME: &'static str = "controllers-jobs";

    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[("owner", controller_uid)];
}

impl Watched for CronJob {
    const NAME: &'static str = "controllers-cronjobs";
}

impl Watched for PodDisruptionBudget {
    const NAME: &'static str = "controllers-budgets";
}

impl Watched for HorizontalPodAutoscaler {
    const NAME: &'static str = "controllers-autoscalers";
}

impl Watched for ControllerRevision {
    const NAME: &'static str = "controllers-revisions";

    /// As for pods.
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] =
        &[("owner", controller_uid), ("orphan", orphan_namespace)];
}

impl Watched for Node {
    const NAME: &'static str = "controllers-nodes";
}

impl Watched for Namespace {
    const NAME: &'static str = "controllers-namespaces";
}

impl Watched for ResourceQuota {
    const NAME: &'static str = "controllers-resourcequotas";
}

impl Watched for Service {
    const NAME: &'static str = "controllers-services";

    const INDEXES: &'static [(&'static str, IndexFn<Self>)] =
        &[("selector", crate::service::selector_index)];
}

impl Watched for Endpoints {
    const NAME: &'static str = "controllers-endpoints";
}

/// Values of an EndpointSlice's `managed-by` label.
pub(crate) const SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";
pub(crate) const MIRRORING_CONTROLLER: &str = "endpointslicemirroring-controller.k8s.io";

/// `namespace/name` of the slice's Service, if `manager` manages the slice.
fn service_of(slice: &EndpointSlice, manager: &str) -> Vec<String> {
    let label = |key: &str| slice.metadata.labels.as_ref()?.get(key);
    let is_managed =
        label("endpointslice.kubernetes.io/managed-by").is_some_and(|by| by == manager);
    let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
    let service = label("kubernetes.io/service-name").filter(|_| is_managed);
    service.map(|name| format!("{namespace}/{name}")).into_iter().collect()
}

impl Watched for EndpointSlice {
    const NAME: &'static str = "controllers-endpointslices";

    /// The Service's namespace/name, in `service` or `mirror` depending on the managing controller.
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[
        ("service", |slice| service_of(slice, SLICE_CONTROLLER)),
        ("mirror", |slice| service_of(slice, MIRRORING_CONTROLLER)),
    ];
}

impl Watched for CertificateSigningRequest {
    const NAME: &'static str = "controllers-csr";
}

/// Watched only by name: see [`Inputs::selected`].
impl Watched for CustomResourceDefinition {
    const NAME: &'static str = "controllers-definitions";
}

impl Watched for ClusterRole {
    const NAME: &'static str = "controllers-clusterroles";
}

/// Only bootstrap tokens.
impl Watched for Secret {
    const NAME: &'static str = "controllers-tokens";

    fn selection(client: Client) -> (Api<Self>, Config) {
        let of_tokens = format!("type={}", token::SECRET_TYPE);
        let api = Api::namespaced(client, token::SECRET_NAMESPACE);
        (api, Config::default().fields(&of_tokens))
    }
}

/// The nodes' Leases only.
impl Watched for Lease {
    const NAME: &'static str = "controllers-leases";

    fn selection(client: Client) -> (Api<Self>, Config) {
        (Api::namespaced(client, "kube-node-lease"), Config::default())
    }
}

/// Those named `default` only.
impl Watched for ServiceAccount {
    const NAME: &'static str = "controllers-serviceaccounts";

    fn selection(client: Client) -> (Api<Self>, Config) {
        (Api::all(client), Config::default().fields("metadata.name=default"))
    }
}

/// Those named `kube-root-ca.crt` only.
impl Watched for ConfigMap {
    const NAME: &'static str = "controllers-rootca";

    fn selection(client: Client) -> (Api<Self>, Config) {
        (Api::all(client), Config::default().fields("metadata.name=kube-root-ca.crt"))
    }
}

fn orphan_namespace<K: Resource>(object: &K) -> Vec<String> {
    let has_owner = controller_of(object.meta()).is_some();
    object.meta().namespace.iter().filter(|_| !has_owner).cloned().collect()
}
