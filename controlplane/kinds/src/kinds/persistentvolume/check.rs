//! Validation of a PersistentVolume's spec: its source, capacity and node affinity.

use kijabi_model::field::FieldError;
use serde_json::{Map, Value};

use crate::check;
use crate::kinds::look::Look;
use crate::kinds::persistentvolumeclaim::{MODES_SORTED, modes};
use crate::kinds::pod::placement_check::node_selector;
use crate::kinds::pod::plugin_volume_check::plugin_source;
use crate::kinds::pod::resources::amount;
use crate::kinds::pod::volume_check::{driver_name, host_path, nfs, no_backsteps};

const ONE_TYPE: &str = "may not specify more than 1 volume type";

/// The volume sources in Kubernetes' validation order, each with its required string fields.
const SOURCES: &[(&str, &[&str])] = &[
    ("hostPath", &[]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("nfs", &[]),
    ("rbd", &["image"]),
    ("quobyte", &["registry", "volume"]),
    ("cephfs", &[]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("cinder", &["volumeID"]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("local", &[]),
    ("storageos", &["volumeName"]),
    ("csi", &[]),
];

/// The volume sources that support mount options.
const WITH_MOUNT_OPTIONS: &[&str] = &[
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "nfs",
    "rbd",
    "quobyte",
    "iscsi",
    "cinder",
    "cephfs",
    "azureFile",
    "vsphereVolume",
    "azureDisk",
    "photonPersistentDisk",
];

/// Extracts the `PersistentVolumeSource` from a spec.
pub(super) fn source_of(spec: &Value) -> Value {
    let given = SOURCES.iter().filter(|(kind, _)| spec.has(kind));
    let source: Map<_, _> =
        given.map(|(kind, _)| ((*kind).to_owned(), spec[*kind].clone())).collect();
    source.into()
}

pub(super) fn spec(spec: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let at = format!("{path}.accessModes");
    if spec.list("accessModes").is_empty() {
        errors.push(FieldError::required(at.clone(), ""));
    }
    errors.extend(modes(spec.list("accessModes"), &at));
    errors.extend(validate_capacity(spec, path));
    let policy = spec.text("persistentVolumeReclaimPolicy");
    let at = format!("{path}.persistentVolumeReclaimPolicy");
    if !policy.is_empty() {
        errors.extend(check::one_of(&at, policy, &["Delete", "Recycle", "Retain"]));
    }
    if spec.has("nodeAffinity") {
        errors.extend(validate_affinity(spec.get_or_null("nodeAffinity"), path));
    }
    errors.extend(validate_source(spec, path));
    let place = spec.get_or_null("hostPath").text("path");
    if policy == "Recycle" && place.starts_with('/') && place.trim_matches('/').is_empty() {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errors.push(FieldError::forbidden(at, detail));
    }
    let class = spec.text("storageClassName");
    if !class.is_empty() {
        errors.extend(check::dns_subdomain(&format!("{path}.storageClassName"), class));
    }
    if spec.has("volumeMode") {
        let mode = spec.text("volumeMode");
        errors.extend(check::one_of(&format!("{path}.volumeMode"), mode, MODES_SORTED));
    }
    if spec.has("volumeAttributesClassName") {
        errors.extend(validate_attributes_class(spec, path));
    }
    errors
}

/// Validates an `inlineVolumeSpec`.
pub(crate) fn inline_spec(inline: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if inline.has(field) {
            let detail = "may not be specified in the context of inline volumes";
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }
    if !inline.has("csi") {
        let detail = "has to be specified in the context of inline volumes";
        errors.push(FieldError::required(format!("{path}.csi"), detail));
    }
    let mut rest = inline.clone();
    rest["capacity"] = serde_json::json!({"storage": "1"});
    errors.extend(spec(&rest, path));
    errors
}

fn validate_capacity(spec: &Value, path: &str) -> Vec<FieldError> {
    let at = format!("{path}.capacity");
    let (given, all) = (spec.get_or_null("capacity"), spec.entries("capacity"));
    let mut errors = Vec::new();
    if all.is_empty() {
        errors.push(FieldError::required(at.clone(), ""));
    }
    if !given.has("storage") || all.len() > 1 {
        let none = Value::Object(Map::new());
        let shown = if given.is_null() { &none } else { given };
        errors.push(FieldError::not_supported(at.clone(), shown, &["storage"]));
    }
    for (name, value) in all {
        if amount(value).is_none_or(|amount| amount.sign() <= 0) {
            let detail = "must be greater than zero";
            errors.push(FieldError::invalid(format!("{at}[{name}]"), value, detail));
        }
    }
    errors
}

fn validate_affinity(affinity: &Value, path: &str) -> Vec<FieldError> {
    let at = format!("{path}.nodeAffinity.required");
    if affinity.has("required") {
        return node_selector(affinity.get_or_null("required"), &at);
    }
    vec![FieldError::required(at, "must specify required node constraints")]
}

fn validate_source(spec: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut is_found = false;
    for (kind, needed) in SOURCES.iter().filter(|(kind, _)| spec.has(kind)) {
        let at = format!("{path}.{kind}");
        if is_found {
            errors.push(FieldError::forbidden(at, ONE_TYPE));
            continue;
        }
        is_found = true;
        let source = spec.get_or_null(kind);
        for field in needed.iter().filter(|field| source.text(field).is_empty()) {
            errors.push(FieldError::required(format!("{at}.{field}"), ""));
        }
        match *kind {
            "hostPath" => errors.extend(host_path(source, &at)),
            "nfs" => errors.extend(nfs(source, &at)),
            "csi" => errors.extend(validate_csi(source, &at)),
            "local" => {
                let place = format!("{at}.path");
                match source.text("path") {
                    "" => errors.push(FieldError::required(place, "")),
                    local => errors.extend(no_backsteps(&place, local)),
                }
                if !spec.has("nodeAffinity") {
                    let detail = "Local volume requires node affinity";
                    errors.push(FieldError::required(format!("{path}.nodeAffinity"), detail));
                }
            }
            _ => errors.extend(plugin_source(kind, source, &at)),
        }
    }
    if !is_found {
        errors.push(FieldError::required(path, "must specify a volume type"));
    }
    errors
}

fn validate_csi(source: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = driver_name(source.text("driver"), &format!("{path}.driver"));
    if source.text("volumeHandle").is_empty() {
        errors.push(FieldError::required(format!("{path}.volumeHandle"), ""));
    }
    for reference in [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ] {
        if source.has(reference) {
            errors.extend(validate_secret(
                source.get_or_null(reference),
                &format!("{path}.{reference}"),
            ));
        }
    }
    errors
}

fn validate_secret(reference: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["name", "namespace"] {
        let at = format!("{path}.{field}");
        match reference.text(field) {
            "" => errors.push(FieldError::required(at, "")),
            text if field == "name" => errors.extend(check::dns_subdomain(&at, text)),
            text => errors.extend(check::dns_label(&at, text)),
        }
    }
    errors
}

fn validate_attributes_class(spec: &Value, path: &str) -> Vec<FieldError> {
    let at = format!("{path}.volumeAttributesClassName");
    let mut errors = match spec.text("volumeAttributesClassName") {
        "" => vec![FieldError::required(at, "an empty string is disallowed")],
        class => check::dns_subdomain(&at, class),
    };
    if !spec.has("csi") {
        let detail = "has to be specified when using volumeAttributesClassName";
        errors.push(FieldError::required(format!("{path}.csi"), detail));
    }
    errors
}

/// Rejects the mount options annotation on a source that supports none.
pub(super) fn mount_options(object: &Value) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let notes = object.get_or_null("metadata").get_or_null("annotations");
    if !notes.has(super::MOUNT_OPTIONS_ANNOTATION)
        || WITH_MOUNT_OPTIONS.iter().any(|kind| spec.has(kind))
    {
        return Vec::new();
    }
    let at = format!("metadata.annotations.{}", super::MOUNT_OPTIONS_ANNOTATION);
    vec![FieldError::forbidden(at, "may not specify mount options for this volume type")]
}
