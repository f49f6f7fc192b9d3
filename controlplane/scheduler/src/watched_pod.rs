//! The compact form in which the scheduler caches watched pods.
//!
//! The full object is kept only while the pod is pending, or for extenders. Most changes are status
//! updates of bound pods, which are recognised by a hash of the spec and not fully decoded.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaimStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::json::{member, members};
use kijabi_client::node_selector::Labels;
use kijabi_client::{Cache, Key, pods};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::Config;
use crate::pod::PodInfo;
use crate::profile::{DEFAULT_NAME, Profile};

/// One pod of the watch.
#[derive(Debug)]
pub(crate) struct WatchedPod {
    /// Namespace, name, uid, version and generation.
    pub(crate) metadata: ObjectMeta,
    pub(crate) info: Arc<PodInfo>,
    pub(crate) whole: Option<Arc<Pod>>,
    /// Whether it asks for one of this scheduler's profiles.
    pub(crate) is_ours: bool,
    pub(crate) is_over: bool,
    fingerprint: Fingerprint,
}

kijabi_client::stands_for_pods!(WatchedPod);

/// Hashes of the fields that affect scheduling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fingerprint {
    /// Of spec, labels and the names of generated claims.
    asked: u64,
    /// Of the requests that its node has in force, once that reports any.
    actuated: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    generation: Option<i64>,
    labels: Option<Labels>,
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    phase: Option<String>,
    start_time: Option<Time>,
    container_statuses: Option<Vec<ContainerStatus>>,
    resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
}

#[derive(Deserialize)]
struct ContainerStatus {
    resources: Option<Actuated>,
}

#[derive(Deserialize)]
struct Actuated {
    requests: Option<std::collections::BTreeMap<String, Quantity>>,
}

impl Fingerprint {
    fn of(spec: &str, labels: Option<&Labels>, status: &Status) -> Self {
        let claims = status.resource_claim_statuses.iter().flatten();
        let claims: Vec<_> = claims.map(|it| (&it.name, &it.resource_claim_name)).collect();
        let containers = status.container_statuses.iter().flatten();
        let actuated = containers.filter_map(|it| it.resources.as_ref()?.requests.as_ref());
        let actuated: Vec<Vec<_>> =
            actuated.map(|all| all.iter().map(|(name, it)| (name, &it.0)).collect()).collect();
        Self {
            asked: hash(&(spec, labels, claims)),
            actuated: (!actuated.is_empty()).then(|| hash(&actuated)),
        }
    }

    /// The first report of the requests in force is no change.
    fn differ_from(self, old: Self) -> bool {
        self.asked != old.asked || (old.actuated.is_some() && self.actuated != old.actuated)
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl WatchedPod {
    /// Decodes a pod's JSON, reusing its previous version from `known`.
    pub(crate) fn decode(
        text: &str,
        known: &Cache<Self>,
        config: &Config,
    ) -> serde_json::Result<Self> {
        let parts = members(text)?;
        let meta: Metadata = serde_json::from_str(member(&parts, "metadata"))?;
        let status: Option<Status> = serde_json::from_str(member(&parts, "status"))?;
        let status = status.unwrap_or_default();
        let fingerprint = Fingerprint::of(member(&parts, "spec"), meta.labels.as_ref(), &status);
        let is_over = pods::is_terminal(status.phase.as_deref());
        let Metadata { namespace, name, uid, resource_version, generation, .. } = meta;
        let metadata =
            ObjectMeta { namespace, name, uid, resource_version, generation, ..Default::default() };
        let key = Key::new(
            metadata.namespace.as_deref().unwrap_or_default(),
            metadata.name.as_deref().unwrap_or_default(),
        );
        let is_same = |old: &Arc<Self>| {
            old.metadata.uid == metadata.uid
                && old.whole.is_none()
                && old.is_placed_as(fingerprint, meta.deletion_timestamp.is_some(), is_over)
        };
        if let Some(old) = known.get(&key).filter(is_same) {
            let mut info = old.info.clone();
            let started = status.start_time.map_or(Timestamp::MAX, |at| at.0);
            if info.started != started {
                Arc::make_mut(&mut info).started = started;
            }
            return Ok(Self {
                metadata,
                info,
                whole: None,
                is_ours: old.is_ours,
                is_over,
                fingerprint,
            });
        }
        let pod = pods::decode(text)?;
        let name = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref());
        let profile = config.profiles.get(name.unwrap_or(DEFAULT_NAME)).cloned();
        let is_ours = profile.is_some();
        let mut info = PodInfo::compile_for(&pod, profile.unwrap_or_else(Profile::standard));
        if info.node_name.is_some() {
            drop_scheduling_fields(Arc::make_mut(&mut info));
        }
        let is_needed = info.node_name.is_none() || !config.extenders.is_empty();
        let whole = is_needed.then(|| Arc::new(without_managed_fields(pod)));
        Ok(Self { metadata, info, whole, is_ours, is_over, fingerprint })
    }

    fn is_placed_as(&self, fingerprint: Fingerprint, terminating: bool, is_over: bool) -> bool {
        self.info.node_name.is_some()
            && !fingerprint.differ_from(self.fingerprint)
            && (self.info.terminating, self.is_over) == (terminating, is_over)
    }

    /// Whether the change since `old` can affect scheduling.
    pub(crate) fn matters_since(&self, old: &Self) -> bool {
        self.fingerprint.differ_from(old.fingerprint)
    }

    /// Whether the change since `old` is only a bound pod's status update.
    pub(crate) fn is_status_update_of(&self, old: &Self) -> bool {
        old.is_placed_as(self.fingerprint, self.info.terminating, self.is_over)
    }
}

/// Drops the fields needed only to schedule the pod, a third of its memory.
fn drop_scheduling_fields(pod: &mut PodInfo) {
    (pod.tolerations, pod.node_labels, pod.spreads) = Default::default();
    (pod.required_nodes, pod.preferred_nodes) = Default::default();
}

fn without_managed_fields(mut pod: Pod) -> Pod {
    pod.metadata.managed_fields = None;
    pod
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(node: Option<&str>, status: Value) -> Value {
        json!({
            "metadata": {"namespace": "a", "name": "p", "uid": "1", "labels": {"app": "web"}},
            "spec": {"nodeName": node, "containers": [{"name": "c"}], "nodeSelector": {"a": "b"}},
            "status": status,
        })
    }

    fn actuated(cpu: &str) -> Value {
        json!({"containerStatuses": [{"resources": {"requests": {"cpu": cpu}}}]})
    }

    fn change(old: &Value, new: &Value) -> (Arc<WatchedPod>, WatchedPod) {
        let (cache, config) = (Cache::new(&[]), Config::default());
        cache.upsert(WatchedPod::decode(&old.to_string(), &cache, &config).unwrap());
        (cache.all().remove(0), WatchedPod::decode(&new.to_string(), &cache, &config).unwrap())
    }

    #[test]
    fn only_a_pod_that_waits_is_kept_whole() {
        let (waiting, placed) = change(&pod(None, json!({})), &pod(Some("n"), json!({})));
        assert!(waiting.whole.is_some() && placed.whole.is_none());
        assert_eq!([waiting.info.node_labels.len(), placed.info.node_labels.len()], [1, 0]);
        assert!(placed.matters_since(&waiting) && !placed.is_status_update_of(&waiting));
    }

    #[test]
    fn a_report_keeps_what_was_compiled_and_takes_the_start_time() {
        let placed = pod(Some("n"), json!({}));
        let (old, new) = change(&placed, &pod(Some("n"), actuated("1")));
        assert!(new.is_status_update_of(&old) && Arc::ptr_eq(&old.info, &new.info));
        let (old, new) =
            change(&placed, &pod(Some("n"), json!({"startTime": "1970-01-01T00:00:07Z"})));
        assert!(new.is_status_update_of(&old));
        assert_eq!(new.info.started.as_second(), 7);
    }

    #[test]
    fn resizes_relabels_deletions_and_terminal_phases_are_not_plain_status_updates() {
        let before = pod(Some("n"), actuated("2"));
        for (path, value, matters) in [
            ("/status", actuated("1"), true),
            ("/metadata/labels/app", json!("db"), true),
            (
                "/spec/containers/0",
                json!({"name": "c", "resources": {"requests": {"cpu": "1"}}}),
                true,
            ),
            ("/status/phase", json!("Failed"), false),
            ("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"), false),
        ] {
            let mut after = before.clone();
            (after["status"]["phase"], after["metadata"]["deletionTimestamp"]) = Default::default();
            *after.pointer_mut(path).unwrap() = value;
            let (old, new) = change(&before, &after);
            assert!(!new.is_status_update_of(&old) && !Arc::ptr_eq(&old.info, &new.info), "{path}");
            assert_eq!(new.matters_since(&old), matters, "{path}");
        }
    }
}
