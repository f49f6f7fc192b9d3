//! Converts ReplicationControllers to and from ReplicaSets, so that one controller serves both.

use std::borrow::Cow;

use k8s_openapi::api::apps::v1::{
    ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus,
};
use k8s_openapi::api::core::v1::{
    ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::Replicated;
use crate::pod_owner::PodOwner;

impl PodOwner for ReplicationController {
    const CLAIMS_FINISHED: bool = false;

    fn selector(&self) -> Option<LabelSelector> {
        let labels = self.spec.as_ref()?.selector.clone();
        Some(LabelSelector { match_labels: labels, match_expressions: None })
    }
}

impl Replicated for ReplicationController {
    const NAMES: (&'static str, &'static str) = ("replicationcontroller", "replication-controller");

    fn as_set(&self) -> Cow<'_, ReplicaSet> {
        let spec = self.spec.clone().map_or_else(ReplicaSetSpec::default, |spec| ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: spec.replicas,
            selector: self.selector().unwrap_or_default(),
            template: spec.template,
        });
        let status = self.status.clone().map(|status| ReplicaSetStatus {
            available_replicas: status.available_replicas,
            conditions: status.conditions.map(|all| all.into_iter().map(as_sets).collect()),
            fully_labeled_replicas: status.fully_labeled_replicas,
            observed_generation: status.observed_generation,
            ready_replicas: status.ready_replicas,
            replicas: status.replicas,
            terminating_replicas: None,
        });
        Cow::Owned(ReplicaSet { metadata: self.metadata.clone(), spec, status })
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        let status = ReplicationControllerStatus {
            available_replicas: status.available_replicas,
            conditions: status.conditions.map(|all| all.into_iter().map(as_own).collect()),
            fully_labeled_replicas: status.fully_labeled_replicas,
            observed_generation: status.observed_generation,
            ready_replicas: status.ready_replicas,
            replicas: status.replicas,
        };
        Self { status: Some(status), ..self.clone() }
    }
}

fn as_sets(one: ReplicationControllerCondition) -> ReplicaSetCondition {
    ReplicaSetCondition {
        last_transition_time: one.last_transition_time,
        message: one.message,
        reason: one.reason,
        status: Some(one.status),
        type_: Some(one.type_),
    }
}

fn as_own(one: ReplicaSetCondition) -> ReplicationControllerCondition {
    ReplicationControllerCondition {
        last_transition_time: one.last_transition_time,
        message: one.message,
        reason: one.reason,
        status: one.status.unwrap_or_default(),
        type_: one.type_.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn there_and_back() {
        let controller: ReplicationController = serde_json::from_value(json!({
            "metadata": {"name": "web"},
            "spec": {"replicas": 3, "selector": {"app": "web"}, "template": {}},
            "status": {"replicas": 2, "readyReplicas": 1, "observedGeneration": 4,
                "conditions": [{"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate"}]}}))
        .unwrap();
        let set = controller.as_set();
        let labels = set.spec.selector.match_labels.clone().unwrap();
        assert_eq!(labels["app"], "web");
        assert_eq!(controller.with_status(set.status.clone().unwrap()), controller);
    }
}
