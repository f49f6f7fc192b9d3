//! The table of built-in kinds, in Kubernetes' discovery order.
//!
//! A new kind needs an entry here and a module with its strategy.

mod access;
mod autoscaling;
mod cluster;
mod core;
mod extensions;
mod network;
mod resource;
mod storage;
mod workloads;

use super::binding;
use crate::kind::{Kind, Subresource};

pub(super) const ALL_VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
/// The verbs of a connect subresource.
pub(super) const CONNECT: &[&str] = &["create", "get"];
/// The verbs of a proxy subresource.
pub(super) const PROXY: &[&str] = &["create", "delete", "get", "patch", "update"];
pub(super) const CREATE: &[&str] = &["create"];
pub(super) const STATUS_VERBS: &[&str] = &["get", "patch", "update"];

pub(super) const fn subresource(
    name: &'static str,
    gvk: (&'static str, &'static str, &'static str),
    verbs: &'static [&'static str],
) -> Subresource {
    Subresource { name, gvk, verbs }
}

pub(super) const fn status(kind: &'static str) -> Subresource {
    subresource("status", ("", "", kind), STATUS_VERBS)
}

pub(super) const SCALE: Subresource =
    subresource("scale", ("autoscaling", "v1", "Scale"), STATUS_VERBS);

/// What most entries have in common.
pub(super) const COMMON: Kind = Kind {
    group: "",
    version: "v1",
    kind: "",
    plural: "",
    singular: "",
    short_names: &[],
    categories: &[],
    namespaced: true,
    verbs: ALL_VERBS,
    subresources: &[],
    storage_prefix: "",
    schema: "",
    strategy: &binding::Binding,
    columns: &[],
    deprecation: "",
    custom: None,
};

/// The kinds that are served, group by group in Kubernetes' order, resources by name.
pub static KINDS: &[Kind] = &[
    core::BINDING,
    core::COMPONENT_STATUS,
    core::CONFIG_MAP,
    core::ENDPOINTS,
    core::EVENT,
    core::LIMIT_RANGE,
    core::NAMESPACE,
    core::NODE,
    storage::PERSISTENT_VOLUME_CLAIM,
    storage::PERSISTENT_VOLUME,
    core::POD,
    core::POD_TEMPLATE,
    core::REPLICATION_CONTROLLER,
    core::RESOURCE_QUOTA,
    core::SECRET,
    core::SERVICE_ACCOUNT,
    core::SERVICE,
    extensions::API_SERVICE,
    workloads::CONTROLLER_REVISION,
    workloads::DAEMON_SET,
    workloads::DEPLOYMENT,
    workloads::REPLICA_SET,
    workloads::STATEFUL_SET,
    cluster::EVENT,
    access::SELF_SUBJECT_REVIEW,
    access::TOKEN_REVIEW,
    access::LOCAL_SUBJECT_ACCESS_REVIEW,
    access::SELF_SUBJECT_ACCESS_REVIEW,
    access::SELF_SUBJECT_RULES_REVIEW,
    access::SUBJECT_ACCESS_REVIEW,
    autoscaling::AUTOSCALER,
    autoscaling::OLDER_AUTOSCALER,
    workloads::CRON_JOB,
    workloads::JOB,
    access::CERTIFICATE_SIGNING_REQUEST,
    access::CLUSTER_TRUST_BUNDLE,
    access::POD_CERTIFICATE_REQUEST,
    network::INGRESS_CLASS,
    network::INGRESS,
    cluster::IP_ADDRESS,
    network::NETWORK_POLICY,
    cluster::SERVICE_CIDR,
    workloads::POD_DISRUPTION_BUDGET,
    access::CLUSTER_ROLE_BINDING,
    access::CLUSTER_ROLE,
    access::ROLE_BINDING,
    access::ROLE,
    storage::CSI_DRIVER,
    storage::CSI_NODE,
    storage::CSI_STORAGE_CAPACITY,
    storage::STORAGE_CLASS,
    storage::VOLUME_ATTACHMENT,
    storage::VOLUME_ATTRIBUTES_CLASS,
    extensions::MUTATING_ADMISSION_POLICY,
    extensions::MUTATING_ADMISSION_POLICY_BINDING,
    extensions::MUTATING_WEBHOOK_CONFIGURATION,
    extensions::VALIDATING_ADMISSION_POLICY,
    extensions::VALIDATING_ADMISSION_POLICY_BINDING,
    extensions::VALIDATING_WEBHOOK_CONFIGURATION,
    extensions::CUSTOM_RESOURCE_DEFINITION,
    cluster::PRIORITY_CLASS,
    cluster::LEASE,
    cluster::RUNTIME_CLASS,
    cluster::ENDPOINT_SLICE,
    resource::DEVICE_CLASS,
    resource::DEVICE_TAINT_RULE,
    resource::RESOURCE_CLAIM,
    resource::RESOURCE_CLAIM_TEMPLATE,
    resource::RESOURCE_SLICE,
    cluster::FLOW_SCHEMA,
    cluster::PRIORITY_LEVEL_CONFIGURATION,
    cluster::STORAGE_VERSION_MIGRATION,
    autoscaling::NODE_METRICS_V1,
    autoscaling::POD_METRICS_V1,
    autoscaling::NODE_METRICS,
    autoscaling::POD_METRICS,
];
