//! Evicts pods whose allocated devices have a NoExecute taint that their claim does not tolerate, or
//! not any longer (KEP-5055). A taint comes from the driver's ResourceSlice or from a DeviceTaintRule.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::cache::IndexFn;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::pod_view::PodView;
use kijabi_client::resource_claims::{consumers_of, devices_of};
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::{Api, Client, ResourceExt as _};
use parking_lot::Mutex;

use super::device_rules::{self, RuleStatuses};
use super::plan::{device_stay, rule_stay};
use crate::caches::Watched;
use crate::error::Error;
use crate::pods::is_active;
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

struct DeviceTaintEviction {
    client: Client,
    pods: Arc<Cache<PodView>>,
    claims: Arc<Cache<ResourceClaim>>,
    slices: Arc<Cache<ResourceSlice>>,
    rules: Arc<Cache<DeviceTaintRule>>,
    statuses: Arc<RuleStatuses>,
    /// By claim, for taints without `timeAdded`.
    first_seen: Mutex<BTreeMap<Key, Timestamp>>,
    events: Recorder,
}

impl Watched for ResourceSlice {
    const NAME: &'static str = "controllers-resourceslices";

    /// `pool` (driver/pool).
    const INDEXES: &'static [(&'static str, IndexFn<Self>)] = &[("pool", |it| vec![pool_of(it)])];
}

fn pool_of(slice: &ResourceSlice) -> String {
    format!("{}/{}", slice.spec.driver, slice.spec.pool.name)
}

pub(crate) fn start(context: &Context) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let (claims, slices) = (caches.of::<ResourceClaim>(), caches.of::<ResourceSlice>());
    claims.feed(&queue);
    let (to, all) = (queue.clone(), claims.clone());
    slices.subscribe(move |change| {
        for claim in all.indexed("pool", &pool_of(change.latest())) {
            to.add(Key::of(&*claim));
        }
    });
    let (rules, to, all) = (caches.of::<DeviceTaintRule>(), queue.clone(), claims.clone());
    rules.subscribe(move |change| {
        if change.old.as_ref().map(|it| &it.spec) != change.new.as_ref().map(|it| &it.spec) {
            all.all().iter().for_each(|claim| to.add(Key::of(&**claim)));
        }
    });
    let controller = Arc::new(DeviceTaintEviction {
        client: context.client.clone(),
        pods: caches.of::<PodView>(),
        claims,
        slices,
        rules,
        statuses: device_rules::start(context),
        first_seen: Mutex::default(),
        events: context.recorder(DeviceTaintEviction::NAME),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

impl Reconcile for DeviceTaintEviction {
    type Key = Key;
    const NAME: &'static str = "device-taint-eviction-controller";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let claim = self.claims.get(key).unwrap_or_default();
        let seen = self.first_seen.lock().get(key).copied().unwrap_or_else(now);
        let mut rules = self.rules.all();
        rules.retain(|rule| rule.spec.taint.effect == "NoExecute");
        let by_rule = |rule: &Arc<DeviceTaintRule>| rule_stay(&claim, rule, seen, now());
        let stays = devices_of(&claim)
            .iter()
            .filter_map(|device| device_stay(device, &self.taints(device), seen, now()))
            .chain(rules.iter().filter_map(by_rule));
        let Some(wait) = stays.min() else {
            self.first_seen.lock().remove(key);
            return Ok(None);
        };
        self.first_seen.lock().insert(key.clone(), seen);
        if !wait.is_zero() {
            return Ok(Some(wait));
        }
        rules.retain(|rule| by_rule(rule) == Some(Duration::ZERO));
        let mut again = None;
        for consumer in consumers_of(&claim).iter().filter(|it| it.resource == "pods") {
            let pod = self.pods.get(&Key::new(&key.namespace, &consumer.name));
            match pod.filter(|pod| pod.metadata.uid.as_ref() == Some(&consumer.uid)) {
                Some(pod) if is_active(&pod) => {
                    self.confirm(&rules).await?;
                    self.evict(&pod).await?;
                    self.statuses.evicted(&rules, &consumer.uid);
                }
                Some(_) => {}
                // Either the pod appears in the cache or its reservation is removed.
                None => again = Some(Duration::from_secs(1)),
            }
        }
        Ok(again)
    }
}

impl DeviceTaintEviction {
    /// The device's NoExecute taints in the latest generation of its pool.
    fn taints(&self, device: &DeviceRequestAllocationResult) -> Vec<DeviceTaint> {
        let slices = self.slices.indexed("pool", &format!("{}/{}", device.driver, device.pool));
        let latest = slices.iter().map(|slice| slice.spec.pool.generation).max();
        slices
            .iter()
            .filter(|slice| Some(slice.spec.pool.generation) == latest)
            .flat_map(|slice| slice.spec.devices.iter().flatten())
            .filter(|published| published.name == device.device)
            .flat_map(|published| published.taints.clone().unwrap_or_default())
            .filter(|taint| taint.effect == "NoExecute")
            .collect()
    }

    /// A rule that was a mistake is deleted in a hurry, and the cache may be behind.
    async fn confirm(&self, rules: &[Arc<DeviceTaintRule>]) -> Result<(), Error> {
        let api = Api::<DeviceTaintRule>::all(self.client.clone());
        for rule in rules {
            if api.get_opt(&rule.name_any()).await?.is_none_or(|live| live.spec != rule.spec) {
                return Err(Error::CacheBehind);
            }
        }
        Ok(())
    }

    async fn evict(&self, pod: &PodView) -> Result<(), Error> {
        let (reason, message) = ("DeviceTaintManagerEviction", "Marking for deletion".to_owned());
        self.events.note(pod, EventType::Normal, reason, "", message);
        super::delete(&self.client, pod, "DeletionByDeviceTaintManager", "Device Taint manager")
            .await
    }
}
