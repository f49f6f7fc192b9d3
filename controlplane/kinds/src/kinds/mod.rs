//! The strategies of the built-in kinds, one module each, and their shared helpers.
//!
//! A strategy sees only the object and its old version. Service accounts, priorities and cluster
//! IPs are set elsewhere, by admission and allocators. Errors have Kubernetes' wording and order.

pub(crate) mod admission_expression;
pub(crate) mod admission_rule;
pub(crate) mod admissionpolicy;
pub mod apiservice;
pub(crate) mod binding;
pub mod certificatesigningrequest;
pub(crate) mod client_config;
mod clustertrustbundle;
pub(crate) mod componentstatus;
mod conditions;
pub(crate) mod configmap;
pub(crate) mod controllerrevision;
pub(crate) mod cronjob;
pub(crate) mod csi;
pub mod customresourcedefinition;
pub(crate) mod daemonset;
pub(crate) mod deployment;
pub(crate) mod endpoints;
pub(crate) mod endpointslice;
pub(crate) mod event;
pub mod flowcontrol;
pub(crate) mod golang;
pub(crate) mod horizontalpodautoscaler;
pub(crate) mod ingress;
pub(crate) mod ingressclass;
pub(crate) mod ipaddress;
pub(crate) mod job;
mod jobpolicy;
mod jobstatus;
pub(crate) mod lease;
pub(crate) mod limitrange;
pub mod namespace;
pub(crate) mod networkpolicy;
pub(crate) mod node;
pub(crate) mod persistentvolume;
pub mod persistentvolumeclaim;
pub mod pod;
mod podcertificaterequest;
pub(crate) mod poddisruptionbudget;
pub(crate) mod podtemplate;
pub mod priorityclass;
pub(crate) mod rbac;
pub(crate) mod replicaset;
pub(crate) mod replicationcontroller;
mod resource;
pub(crate) mod resourcequota;
pub(crate) mod runtimeclass;
pub(crate) mod secret;
pub(crate) mod served;
pub mod service;
pub(crate) mod serviceaccount;
pub(crate) mod statefulset;
pub mod storageclass;
mod storageversionmigration;
pub(crate) mod template;
pub(crate) mod usage;
pub(crate) mod volumeattachment;
pub(crate) mod volumeattributesclass;
pub(crate) mod webhookconfiguration;

pub(crate) use kijabi_model::{equality, look};

use crate::{check, show, table};

/// Prepares an update through `/status` that can change nothing else.
fn keep_all_but_status(object: &mut serde_json::Value, old: &serde_json::Value) {
    use look::EditFields as _;
    object.copy_field("spec", old);
    for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
        object.child("metadata").copy_field(field, &old["metadata"]);
    }
}
