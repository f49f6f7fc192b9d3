//! Descriptions of types and fields, for `kubectl explain`.
//!
//! They are Kubernetes' own, read from the schemas of the crate `k8s-openapi` on first use.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::{
    admissionregistration, apps, authentication, authorization, autoscaling, batch, certificates,
    coordination, core, discovery, events, flowcontrol, networking, node, policy, rbac, resource,
    scheduling, storage,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
use k8s_openapi::apimachinery::pkg::apis::meta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;
use k8s_openapi::schemars::SchemaGenerator;
use serde_json::{Map, Value};

/// Stands in for custom resources and lists, whose common fields have the same descriptions.
const ANY_OBJECT: &str = "io.k8s.api.core.v1.Pod";

/// By definition name and field; the type itself is under the empty field.
static DESCRIPTIONS: LazyLock<BTreeMap<String, BTreeMap<String, String>>> = LazyLock::new(|| {
    let texts = |schema: &Value| {
        let fields = schema["properties"].as_object().into_iter().flatten();
        let all = fields.map(|(name, field)| (name.as_str(), field)).chain([("", schema)]);
        all.filter_map(|(name, one)| {
            Some((name.to_owned(), one["description"].as_str()?.to_owned()))
        })
        .collect()
    };
    definitions().into_iter().map(|(name, schema)| (name, texts(&schema))).collect()
});

/// The schemas of all served kinds and of the types that they contain.
fn definitions() -> Map<String, Value> {
    let mut generator = SchemaGenerator::default();
    macro_rules! add {
        ($($group:ident $version:ident: $($kind:ident)+;)+) => {
            $($(generator.subschema_for::<$group::$version::$kind>();)+)+
        };
    }
    add! {
        admissionregistration v1: MutatingAdmissionPolicy MutatingAdmissionPolicyBinding
            MutatingWebhookConfiguration ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding
            ValidatingWebhookConfiguration;
        apiextensions v1: CustomResourceDefinition;
        apiregistration v1: APIService;
        apps v1: ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet;
        authentication v1: SelfSubjectReview TokenRequest TokenReview;
        authorization v1: LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview
            SubjectAccessReview;
        autoscaling v1: HorizontalPodAutoscaler Scale;
        autoscaling v2: HorizontalPodAutoscaler;
        batch v1: CronJob Job;
        certificates v1: CertificateSigningRequest;
        coordination v1: Lease;
        core v1: Binding ComponentStatus ConfigMap Endpoints Event LimitRange Namespace Node
            PersistentVolume PersistentVolumeClaim Pod PodTemplate ReplicationController
            ResourceQuota Secret Service ServiceAccount;
        discovery v1: EndpointSlice;
        events v1: Event;
        flowcontrol v1: FlowSchema PriorityLevelConfiguration;
        meta v1: APIResourceList Status;
        networking v1: IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR;
        node v1: RuntimeClass;
        policy v1: Eviction PodDisruptionBudget;
        rbac v1: ClusterRole ClusterRoleBinding Role RoleBinding;
        resource v1: DeviceClass ResourceClaim ResourceClaimTemplate ResourceSlice;
        scheduling v1: PriorityClass;
        storage v1: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment
            VolumeAttributesClass;
    }
    generator.take_definitions(false)
}

fn find(definition: &str, field: &str) -> Option<&'static str> {
    DESCRIPTIONS.get(definition)?.get(field).map(String::as_str)
}

/// The description of a definition, such as `io.k8s.api.core.v1.Pod`.
pub(super) fn of_type(definition: &str) -> Option<&'static str> {
    find(definition, "")
}

/// The description of a field of a definition.
pub(super) fn of_field(definition: &str, field: &str) -> Option<&'static str> {
    let is_common = matches!(field, "apiVersion" | "kind" | "metadata");
    let stands_in = is_common && !DESCRIPTIONS.contains_key(definition);
    find(if stands_in { ANY_OBJECT } else { definition }, field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::KINDS;

    #[test]
    fn every_kind_of_kubernetes_is_described() {
        for kind in KINDS.iter().filter(|kind| kind.group != "metrics.k8s.io") {
            assert!(of_type(kind.schema).is_some(), "{}", kind.schema);
        }
        assert!(of_field("io.k8s.api.core.v1.Container", "image").is_some());
        assert!(of_field("com.example.v1.Widget", "kind").is_some());
        assert!(of_field("com.example.v1.Widget", "spec").is_none());
    }
}
