//! The fields of a ReplicaSet that the Deployment plan needs.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetCondition};
use k8s_openapi::jiff::Timestamp;

use crate::template::equal_ignoring_hash;

#[derive(Clone, Debug, Default)]
pub(crate) struct Set {
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) resource_version: String,
    pub(crate) created: Timestamp,
    /// `spec.replicas`.
    pub(crate) replicas: i32,
    /// `status.replicas`.
    pub(crate) current: i32,
    pub(crate) ready: i32,
    pub(crate) available: i32,
    pub(crate) terminating: Option<i32>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) min_ready_seconds: i32,
    /// Whether `observedGeneration` is current.
    pub(crate) settled: bool,
    pub(crate) deleting: bool,
    pub(crate) failure: Option<ReplicaSetCondition>,
    /// Whether its template equals the Deployment's.
    pub(crate) is_current_template: bool,
    /// Its pods that have not ended.
    pub(crate) running_pods: usize,
}

impl Set {
    /// Reads `set`, which `deployment` owns.
    pub(crate) fn read(set: &ReplicaSet, deployment: &Deployment, running_pods: usize) -> Self {
        let spec = &set.spec;
        let status = set.status.clone().unwrap_or_default();
        let meta = &set.metadata;
        let wanted = &deployment.spec.template;
        let has = spec.template.as_ref();
        let is_current_template = has.is_some_and(|has| equal_ignoring_hash(wanted, has));
        let conditions = status.conditions.unwrap_or_default();
        Self {
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            resource_version: meta.resource_version.clone().unwrap_or_default(),
            created: meta.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |at| at.0),
            replicas: spec.replicas.unwrap_or(1),
            current: status.replicas,
            ready: status.ready_replicas.unwrap_or(0),
            available: status.available_replicas.unwrap_or(0),
            terminating: status.terminating_replicas,
            annotations: meta.annotations.clone().unwrap_or_default(),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
            settled: status.observed_generation.unwrap_or(0) >= meta.generation.unwrap_or(0),
            deleting: meta.deletion_timestamp.is_some(),
            failure: conditions
                .into_iter()
                .find(|condition| condition.type_.as_deref() == Some("ReplicaFailure")),
            is_current_template,
            running_pods,
        }
    }

    /// Order of creation; the name decides between equals.
    pub(crate) fn age_key(&self) -> (Timestamp, &str) {
        (self.created, &self.name)
    }
}

/// Sums one count over sets.
pub(crate) fn sum<'a>(sets: impl IntoIterator<Item = &'a Set>, of: fn(&Set) -> i32) -> i32 {
    sets.into_iter().map(of).fold(0, i32::saturating_add)
}
