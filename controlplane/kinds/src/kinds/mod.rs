//! The strategies of the built-in kinds, one module each, and their shared helpers.
//!
//! A strategy sees only the object and its old version. Service accounts, priorities and cluster
//! IPs are set elsewhere, by admission and allocators. Errors have Kubernetes' wording and order.

pub(crate) mod admission_expression;
pub(crate) mod admission_rule;
pub mod admissionpolicy;
pub mod apiservice;
pub mod binding;
pub mod certificatesigningrequest;
pub mod client_config;
mod clustertrustbundle;
pub mod componentstatus;
mod conditions;
pub mod configmap;
pub mod controllerrevision;
pub mod cronjob;
pub mod csi;
pub mod customresourcedefinition;
pub mod daemonset;
pub mod deployment;
pub mod endpoints;
pub mod endpointslice;
pub mod event;
pub mod flowcontrol;
pub(crate) mod golang;
pub mod horizontalpodautoscaler;
pub mod ingress;
pub mod ingressclass;
pub mod ipaddress;
pub mod job;
mod jobpolicy;
mod jobstatus;
pub mod lease;
pub mod limitrange;
pub mod namespace;
pub mod networkpolicy;
pub mod node;
pub mod persistentvolume;
pub mod persistentvolumeclaim;
pub mod pod;
mod podcertificaterequest;
pub mod poddisruptionbudget;
pub mod podtemplate;
pub mod priorityclass;
pub mod rbac;
pub mod replicaset;
pub mod replicationcontroller;
mod resource;
pub mod resourcequota;
pub mod runtimeclass;
pub mod secret;
pub mod served;
pub mod service;
pub mod serviceaccount;
pub mod statefulset;
pub mod storageclass;
mod storageversionmigration;
pub(crate) mod template;
pub mod usage;
pub mod volumeattachment;
pub mod volumeattributesclass;
pub mod webhookconfiguration;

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
