//! Extracts the descriptions of types and fields from `k8s-openapi`, where they take three
//! megabytes of schema-building code. The output is NUL-terminated triples of definition, field and
//! description.

use std::io::Write as _;
use std::path::PathBuf;

use flate2::Compression;
use flate2::write::DeflateEncoder;
use k8s_openapi::api::{
    admissionregistration, apps, authentication, authorization, autoscaling, batch, certificates,
    coordination, core, discovery, events, flowcontrol, networking, node, policy, rbac, resource,
    scheduling, storage, storagemigration,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
use k8s_openapi::apimachinery::pkg::apis::meta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;
use k8s_openapi::schemars::SchemaGenerator;
use serde_json::{Map, Value};

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let mut text = String::new();
    for (definition, schema) in &definitions() {
        let fields = schema["properties"].as_object().into_iter().flatten();
        for (field, one) in fields.map(|(name, one)| (name.as_str(), one)).chain([("", schema)]) {
            if let Some(description) = one["description"].as_str() {
                text.extend([definition, "\0", field, "\0", description, "\0"]);
            }
        }
    }
    let directory = PathBuf::from(std::env::var_os("OUT_DIR").unwrap_or_default());
    let mut packed = DeflateEncoder::new(Vec::new(), Compression::best());
    packed.write_all(text.as_bytes())?;
    std::fs::write(directory.join("descriptions"), packed.finish()?)
}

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
        certificates v1: CertificateSigningRequest ClusterTrustBundle PodCertificateRequest;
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
        resource v1: DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice;
        scheduling v1: PriorityClass;
        storage v1: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment
            VolumeAttributesClass;
        storagemigration v1: StorageVersionMigration;
    }
    generator.take_definitions(false)
}
