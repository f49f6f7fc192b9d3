//! Reports in each DeviceTaintRule's status how many pods it evicts, or would evict.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kijabi_client::pod_view::PodView;
use kijabi_client::resource_claims::{consumers_of, devices_of, is_tainted_by};
use kijabi_client::time::{now, now_time};
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::version::Level;
use kube::ResourceExt as _;
use kube::api::{Api, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;

use super::plan::rule_stay;
use crate::caches::Watched;
use crate::error::{Error, ignore_not_found};
use crate::pods::is_active;
use crate::worker::Reconcile;
use crate::{Context, worker};

const IN_PROGRESS: &str = "EvictionInProgress";
/// How often the pods of a NoExecute rule are counted.
const PERIOD: Duration = Duration::from_secs(10);
/// Evicted pods that are remembered, so that one with several claims counts once.
const RECENT_MAX: usize = 1_024;

/// How many pods a rule has evicted, and the uids of the last ones.
type Evicted = (usize, BTreeSet<String>);

pub(super) struct RuleStatuses {
    api: Api<DeviceTaintRule>,
    rules: Arc<Cache<DeviceTaintRule>>,
    claims: Arc<Cache<ResourceClaim>>,
    slices: Arc<Cache<ResourceSlice>>,
    pods: Arc<Cache<PodView>>,
    /// By the rule's uid.
    evicted: Mutex<BTreeMap<Option<String>, Evicted>>,
}

impl Watched for DeviceTaintRule {
    const NAME: &'static str = "controllers-devicetaintrules";
    const SINCE: Option<Level> = Some(Level::new(37));
}

pub(super) fn start(context: &Context) -> Arc<RuleStatuses> {
    let (queue, caches) = (Arc::new(WorkQueue::<Key>::new()), context.inputs());
    let (rules, to) = (caches.of::<DeviceTaintRule>(), queue.clone());
    rules.subscribe(move |change| {
        if change.old.as_ref().map(|it| &it.spec) != change.new.as_ref().map(|it| &it.spec) {
            to.add(Key::of(&**change.latest()));
        }
    });
    caches.resync::<DeviceTaintRule>(&queue);
    let controller = Arc::new(RuleStatuses {
        api: Api::all(context.client.clone()),
        rules,
        claims: caches.of(),
        slices: caches.of(),
        pods: caches.of(),
        evicted: Mutex::default(),
    });
    worker::spawn(context, caches, controller.clone(), queue, 1);
    controller
}

fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

impl RuleStatuses {
    /// Notes that these rules have evicted the pod with this uid.
    pub(super) fn evicted(&self, rules: &[Arc<DeviceTaintRule>], pod: &str) {
        let mut all = self.evicted.lock();
        for rule in rules {
            let (count, recent) = all.entry(rule.uid()).or_default();
            if recent.len() >= RECENT_MAX {
                recent.clear();
            }
            *count += usize::from(recent.insert(pod.to_owned()));
        }
    }

    /// The pods that have to go sooner or later, if the rule's effect is NoExecute.
    fn pending(&self, rule: &DeviceTaintRule) -> BTreeSet<Key> {
        let mut pending = BTreeSet::new();
        for claim in
            self.claims.all().iter().filter(|it| rule_stay(it, rule, now(), now()).is_some())
        {
            pending.extend(consumers_of(claim).iter().filter_map(|consumer| {
                let key = Key::new(claim.namespace()?, &consumer.name);
                let pod = self.pods.get(&key)?;
                (pod.uid()? == consumer.uid && is_active(&pod)).then_some(key)
            }));
        }
        pending
    }

    /// How many devices the rule selects.
    fn selection(&self, rule: &DeviceTaintRule) -> String {
        let (slices, claims) = (self.slices.all(), self.claims.all());
        let mut published = 0;
        for ResourceSlice { spec, .. } in slices.iter().map(Arc::as_ref) {
            let pool = self.slices.indexed("pool", &format!("{}/{}", spec.driver, spec.pool.name));
            if pool.iter().all(|other| other.spec.pool.generation <= spec.pool.generation) {
                let devices = spec.devices.iter().flatten();
                published += devices
                    .filter(|it| is_tainted_by(rule, [&spec.driver, &spec.pool.name, &it.name]))
                    .count();
            }
        }
        let allocated = claims.iter().flat_map(|claim| devices_of(claim));
        let allocated =
            allocated.filter(|it| is_tainted_by(rule, [&it.driver, &it.pool, &it.device]));
        format!(
            "{} selected. {} selected.",
            counted(published, "published device", "published devices"),
            counted(allocated.count(), "allocated device", "allocated devices"),
        )
    }

    fn condition(&self, rule: &DeviceTaintRule) -> Condition {
        let evicted = self.evicted.lock().get(&rule.uid()).map_or(0, |it| it.0);
        let pending = self.pending(rule);
        let namespaces: BTreeSet<_> = pending.iter().map(|pod| &pod.namespace).collect();
        let place = counted(namespaces.len(), "namespace", "different namespaces");
        let (status, reason, mut message) = match rule.spec.taint.effect.as_str() {
            "NoExecute" if !pending.is_empty() => {
                let pods = counted(pending.len(), "pod needs", "pods need");
                ("True", "PodsPendingEviction", format!("{pods} to be evicted in {place}."))
            }
            "NoExecute" if evicted > 0 => ("False", "Completed", String::new()),
            "NoExecute" => ("False", "NotStarted", String::new()),
            "None" => {
                let (devices, pods) = (self.selection(rule), counted(pending.len(), "pod", "pods"));
                let message = format!(
                    "{devices} {pods} would be evicted in {place} if the effect was NoExecute. This \
                     information will not be updated again. Recreate the DeviceTaintRule to trigger \
                     an update."
                );
                ("False", "NoEffect", message)
            }
            _ => ("False", "OtherEffect", "Eviction only happens for the NoExecute effect.".into()),
        };
        if evicted > 0 {
            let pods = counted(evicted, "pod", "pods");
            message = format!("{message} {pods} evicted since starting the controller.");
        }
        Condition {
            type_: IN_PROGRESS.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message.trim_start().to_owned(),
            observed_generation: rule.metadata.generation,
            last_transition_time: now_time(),
        }
    }
}

impl Reconcile for RuleStatuses {
    type Key = Key;
    const NAME: &'static str = "device-taint-rule-status";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(rule) = self.rules.get(key) else {
            let all = self.rules.all();
            self.evicted.lock().retain(|uid, _| all.iter().any(|it| it.metadata.uid == *uid));
            return Ok(None);
        };
        let (wanted, evicts) = (self.condition(&rule), rule.spec.taint.effect == "NoExecute");
        let present = rule.status.as_ref().and_then(|it| it.conditions.as_deref());
        let is_current = present.unwrap_or_default().iter().any(|it| {
            it.type_ == IN_PROGRESS
                && it.observed_generation == wanted.observed_generation
                && (!evicts || (&it.reason, &it.message) == (&wanted.reason, &wanted.message))
        });
        if !is_current {
            let patch =
                json!({"metadata": {"uid": rule.uid()}, "status": {"conditions": [wanted]}});
            let (params, patch) = (PatchParams::default(), Patch::Strategic(patch));
            ignore_not_found(self.api.patch_status(&key.name, &params, &patch).await)?;
        }
        Ok(evicts.then_some(PERIOD))
    }
}
