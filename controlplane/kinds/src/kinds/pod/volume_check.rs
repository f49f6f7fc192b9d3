//! Validation of a pod's volumes.
//!
//! An invalid volume counts as undefined, so its mounts are also reported as "not found".

use kijabi_model::field::FieldError;
use kijabi_model::objectmeta::annotation_errors;
use serde_json::Value;

use super::certificate_check;
use super::container_check::Volumes;
use super::env_check::{FILE_FIELDS, field_ref, resource_ref};
use super::plugin_volume_check::plugin_source;
use super::resources::amount;
use crate::check;
use crate::kinds::look::Look;
use crate::kinds::persistentvolumeclaim::claim_spec;

/// The volume sources in Kubernetes' validation order, each with its required string fields.
const SOURCES: &[(&str, &[&str])] = &[
    ("emptyDir", &[]),
    ("hostPath", &[]),
    ("gitRepo", &["repository"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("secret", &["secretName"]),
    ("nfs", &[]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("persistentVolumeClaim", &["claimName"]),
    ("rbd", &["image"]),
    ("cinder", &["volumeID"]),
    ("cephfs", &[]),
    ("quobyte", &["registry", "volume"]),
    ("downwardAPI", &[]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("configMap", &["name"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("storageos", &["volumeName"]),
    ("projected", &[]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("csi", &[]),
    ("ephemeral", &[]),
    ("image", &["reference"]),
];
const HOST_PATH_TYPES: &[&str] = &[
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";
const ONE_TYPE: &str = "may not specify more than 1 volume type";

/// Returns the valid volumes and the errors of the others.
pub(super) fn volumes<'a>(spec: &'a Value, path: &str) -> (Volumes<'a>, Vec<FieldError>) {
    let mut good = Volumes::new();
    let mut errors = Vec::new();
    for (index, volume) in spec.list("volumes").iter().enumerate() {
        let path = format!("{path}[{index}]");
        let name = volume.text("name");
        let mut wrong = validate_source(volume, &path);
        let at = format!("{path}.name");
        if name.is_empty() {
            wrong.push(FieldError::required(at.clone(), ""));
        } else {
            wrong.extend(check::dns_label(&at, name));
        }
        if good.contains_key(name) {
            wrong.push(FieldError::duplicate(at, &name.into()));
        }
        if wrong.is_empty() {
            good.insert(name, volume);
        }
        errors.extend(wrong);
    }
    (good, errors)
}

fn validate_source(volume: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut found = false;
    for (kind, needed) in SOURCES {
        if !volume.has(kind) {
            continue;
        }
        let path = format!("{path}.{kind}");
        if found {
            // Kubernetes has these two spellings in this error.
            let path = path.replace(".cephfs", ".cephFS").replace(".downwardAPI", ".downwarAPI");
            errors.push(FieldError::forbidden(path, ONE_TYPE));
            continue;
        }
        found = true;
        let source = volume.get_or_null(kind);
        for field in *needed {
            if source.text(field).is_empty() {
                errors.push(FieldError::required(format!("{path}.{field}"), ""));
            }
        }
        errors.extend(validate_source_fields(kind, source, &path));
    }
    if !found {
        errors.push(FieldError::required(path, "must specify a volume type"));
    }
    errors
}

fn validate_source_fields(kind: &str, source: &Value, path: &str) -> Vec<FieldError> {
    match kind {
        "emptyDir" => match amount(source.get_or_null("sizeLimit")) {
            Some(limit) if limit.sign() < 0 => {
                let detail = "SizeLimit field must be a valid resource quantity";
                vec![FieldError::forbidden(format!("{path}.sizeLimit"), detail)]
            }
            _ => Vec::new(),
        },
        "hostPath" => host_path(source, path),
        "gitRepo" => descending_path(&format!("{path}.directory"), source.text("directory")),
        "secret" | "configMap" => {
            let mut errors = validate_mode(source, "defaultMode", path);
            for (index, item) in source.list("items").iter().enumerate() {
                errors.extend(validate_key_to_path(item, &format!("{path}.items[{index}]")));
            }
            errors
        }
        "nfs" => nfs(source, path),
        "downwardAPI" => {
            let mut errors = validate_mode(source, "defaultMode", path);
            // Kubernetes leaves the index out of these paths.
            errors.extend(
                source.list("items").iter().flat_map(|item| validate_downward_file(item, path)),
            );
            errors
        }
        "projected" => validate_projected(source, path),
        "csi" => validate_csi(source, path),
        "ephemeral" => validate_ephemeral(source, path),
        "image" => super::check::required_enum(
            &format!("{path}.pullPolicy"),
            source.text("pullPolicy"),
            &["Always", "IfNotPresent", "Never"],
        ),
        _ => plugin_source(kind, source, path),
    }
}

pub(crate) fn nfs(source: &Value, path: &str) -> Vec<FieldError> {
    let missing = ["server", "path"].into_iter().filter(|field| source.text(field).is_empty());
    let mut errors: Vec<_> =
        missing.map(|field| FieldError::required(format!("{path}.{field}"), "")).collect();
    if !source.text("path").starts_with('/') {
        let detail = "must be an absolute path";
        errors.push(check::invalid(format!("{path}.path"), source.text("path"), detail));
    }
    errors
}

pub(crate) fn host_path(source: &Value, path: &str) -> Vec<FieldError> {
    let place = source.text("path");
    if place.is_empty() {
        return vec![FieldError::required(format!("{path}.path"), "")];
    }
    let mut errors = no_backsteps(&format!("{path}.path"), place);
    if source.has("type") {
        let kind = source.text("type");
        errors.extend(check::one_of(&format!("{path}.type"), kind, HOST_PATH_TYPES));
    }
    errors
}

fn validate_mode(owner: &Value, field: &str, path: &str) -> Vec<FieldError> {
    match owner.int_opt(field) {
        Some(mode) if !(0..=0o777).contains(&mode) => {
            vec![FieldError::invalid(format!("{path}.{field}"), &mode.into(), MODE)]
        }
        _ => Vec::new(),
    }
}

fn validate_key_to_path(item: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["key", "path"] {
        if item.text(field).is_empty() {
            errors.push(FieldError::required(format!("{path}.{field}"), ""));
        }
    }
    errors.extend(local_path(&format!("{path}.path"), item.text("path")));
    errors.extend(validate_mode(item, "mode", path));
    errors
}

fn validate_downward_file(item: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if item.text("path").is_empty() {
        errors.push(FieldError::required(format!("{path}.path"), ""));
    }
    errors.extend(local_path(&format!("{path}.path"), item.text("path")));
    match (item.has("fieldRef"), item.has("resourceFieldRef")) {
        (true, both) => {
            let of = item.get_or_null("fieldRef");
            errors.extend(field_ref(of, FILE_FIELDS, &format!("{path}.fieldRef")));
            if both {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(check::invalid(path, "resource", detail));
            }
        }
        (false, true) => {
            let of = item.get_or_null("resourceFieldRef");
            errors.extend(resource_ref(of, true, &format!("{path}.resourceFieldRef")));
        }
        (false, false) => {
            let detail = "one of fieldRef and resourceFieldRef is required";
            errors.push(FieldError::required(path, detail));
        }
    }
    errors.extend(validate_mode(item, "mode", path));
    errors
}

fn validate_projected(source: &Value, path: &str) -> Vec<FieldError> {
    const KINDS: &[&str] = &[
        "secret",
        "configMap",
        "downwardAPI",
        "serviceAccountToken",
        "clusterTrustBundle",
        "podCertificate",
    ];
    let mut errors = validate_mode(source, "defaultMode", path);
    let mut taken = std::collections::BTreeSet::new();
    for (index, part) in source.list("sources").iter().enumerate() {
        let at = format!("{path}.sources[{index}]");
        let given: Vec<_> = KINDS.iter().copied().filter(|kind| part.has(kind)).collect();
        for kind in &given {
            let (one, at) = (part.get_or_null(kind), format!("{at}.{kind}"));
            errors.extend(validate_projection(kind, one, &at));
            if *kind == "serviceAccountToken" {
                errors.extend(check::required(path, one, &["path"]));
                errors.extend(local_path(&format!("{path}.path"), one.text("path")));
            }
            let own = certificate_check::FILES.into_iter().chain(["path"]).map(|it| one.text(it));
            let items = one.list("items").iter().map(|item| item.text("path"));
            // Differs from Kubernetes: there a token may reuse the path of another file, and hide
            // it.
            for place in items.chain(own).filter(|place| !place.is_empty()) {
                if !taken.insert(place) {
                    let shown =
                        if one.has("name") && !one.has("path") { one.text("name") } else { place };
                    let detail = "conflicting duplicate paths";
                    errors.push(check::invalid(path, shown, detail));
                }
            }
        }
        if given.len() > 1 {
            errors.push(FieldError::forbidden(at, &format!("{ONE_TYPE} per source")));
        }
    }
    errors
}

fn validate_projection(kind: &str, one: &Value, path: &str) -> Vec<FieldError> {
    const SECONDS_MIN: i64 = 600;
    const SECONDS_MAX: i64 = 1 << 32;
    let mut errors = Vec::new();
    match kind {
        "secret" | "configMap" => {
            if one.text("name").is_empty() {
                errors.push(FieldError::required(format!("{path}.name"), ""));
            }
            for (index, item) in one.list("items").iter().enumerate() {
                errors.extend(validate_key_to_path(item, &format!("{path}.items[{index}]")));
            }
        }
        "downwardAPI" => {
            errors.extend(
                one.list("items").iter().flat_map(|item| validate_downward_file(item, path)),
            );
        }
        "clusterTrustBundle" => return certificate_check::trust_bundle(one, path),
        "podCertificate" => return certificate_check::pod_certificate(one, path),
        "serviceAccountToken" => {
            let seconds = one.int("expirationSeconds");
            let at = format!("{path}.expirationSeconds");
            if seconds < SECONDS_MIN {
                let detail = "may not specify a duration less than 10 minutes";
                errors.push(FieldError::invalid(at, &seconds.into(), detail));
            } else if seconds > SECONDS_MAX {
                let detail = "may not specify a duration larger than 2^32 seconds";
                errors.push(FieldError::invalid(at, &seconds.into(), detail));
            }
        }
        _ => {}
    }
    errors
}

fn validate_csi(source: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = driver_name(source.text("driver"), &format!("{path}.driver"));
    if source.has("nodePublishSecretRef") {
        match source.get_or_null("nodePublishSecretRef").text("name") {
            "" => {
                errors.push(FieldError::required(format!("{path}.nodePublishSecretRef.name"), ""));
            }
            name => errors.extend(check::dns_subdomain(&format!("{path}.name"), name)),
        }
    }
    errors
}

/// The name of a CSI driver.
pub(crate) fn driver_name(driver: &str, path: &str) -> Vec<FieldError> {
    if driver.is_empty() {
        return vec![FieldError::required(path, "")];
    }
    let mut errors = Vec::new();
    if driver.len() > kijabi_model::name::LABEL_LENGTH_MAX {
        errors.push(check::too_long(path, kijabi_model::name::LABEL_LENGTH_MAX));
    }
    let texts = kijabi_model::name::dns1123_subdomain(&driver.to_lowercase());
    errors.extend(check::texts(path, driver, texts));
    errors
}

fn validate_ephemeral(source: &Value, path: &str) -> Vec<FieldError> {
    let path = format!("{path}.volumeClaimTemplate");
    if !source.has("volumeClaimTemplate") {
        return vec![FieldError::required(path, "")];
    }
    let template = source.get_or_null("volumeClaimTemplate");
    let metadata = template.get_or_null("metadata");
    let mut errors = check::labels(&format!("{path}.metadata.labels"), metadata, "labels");
    errors.extend(annotation_errors(
        &metadata["annotations"],
        &format!("{path}.metadata.annotations"),
    ));
    for (field, value) in template.entries("metadata") {
        if !matches!(field, "labels" | "annotations") && !value.is_null() {
            let field = if field == "uid" { "uID" } else { field };
            errors.push(FieldError::forbidden(format!("{path}.metadata.{field}"), "cannot be set"));
        }
    }
    errors.extend(claim_spec(template.get_or_null("spec"), &format!("{path}.spec")));
    errors
}

/// The claims made for a pod's ephemeral volumes need valid names that no other volume refers to.
pub(super) fn claim_names(pod: &Value) -> Vec<FieldError> {
    let volumes = pod["spec"].list("volumes");
    let name_of =
        |volume: &Value| format!("{}-{}", pod["metadata"].text("name"), volume.text("name"));
    let made: Vec<_> =
        volumes.iter().map(|one| one.has("ephemeral").then(|| name_of(one))).collect();
    let taken: std::collections::BTreeSet<_> = made.iter().flatten().map(String::as_str).collect();
    let mut errors = Vec::new();
    for (index, (volume, claim)) in volumes.iter().zip(&made).enumerate() {
        if let Some(claim) =
            claim.as_ref().filter(|claim| claim.len() > kijabi_model::name::SUBDOMAIN_LENGTH_MAX)
        {
            let detail = format!("PVC name {claim:?}: must be no more than 253 characters");
            errors.push(check::invalid(
                format!("spec.volumes[{index}].name"),
                volume.text("name"),
                &detail,
            ));
        }
        let claim = volume["persistentVolumeClaim"].text("claimName");
        if taken.contains(claim) {
            let detail = "must not reference a PVC that gets created for an ephemeral volume";
            errors.push(check::invalid(
                format!("spec.volumes[{index}].persistentVolumeClaim.claimName"),
                claim,
                detail,
            ));
        }
    }
    errors
}

/// A pod without a service account can have no token.
pub(super) fn no_tokens(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (index, volume) in spec.list("volumes").iter().enumerate() {
        for (at, part) in volume.get_or_null("projected").list("sources").iter().enumerate() {
            if part.has("serviceAccountToken") {
                let path =
                    format!("spec.volumes[{index}].projected.sources[{at}].serviceAccountToken");
                let detail = "must not be specified when serviceAccountName is not set";
                errors.push(FieldError::forbidden(path, detail));
            }
        }
    }
    errors
}

/// A path must not contain `..`.
pub(crate) fn no_backsteps(path: &str, value: &str) -> Vec<FieldError> {
    if value.split('/').any(|part| part == "..") {
        return vec![check::invalid(path, value, "must not contain '..'")];
    }
    Vec::new()
}

/// A path must be relative and free of `..`. It may be empty.
pub(super) fn descending_path(path: &str, value: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if value.starts_with('/') {
        errors.push(check::invalid(path, value, "must be a relative path"));
    }
    errors.extend(no_backsteps(path, value));
    errors
}

/// A descending path that also does not start with `..`, a prefix reserved by the volume.
pub(super) fn local_path(path: &str, value: &str) -> Vec<FieldError> {
    let mut errors = descending_path(path, value);
    if value.starts_with("..") && !value.starts_with("../") {
        errors.push(check::invalid(path, value, "must not start with '..'"));
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_fields_get_their_validation_messages() {
        for (volume, wanted) in [
            (json!({"name": "v", "emptyDir": {}}), vec![]),
            (json!({"emptyDir": {}}), vec!["v[0].name: Required value"]),
            (json!({"name": "v"}), vec!["v[0]: Required value: must specify a volume type"]),
            (
                json!({"name": "v", "hostPath": {"path": "/a/../b", "type": "Thing"}}),
                vec![
                    "v[0].hostPath.path: Invalid value: \"/a/../b\": must not contain '..'",
                    "v[0].hostPath.type: Unsupported value: \"Thing\": supported values: \"\", \"BlockDevice\", \"CharDevice\", \"Directory\", \"DirectoryOrCreate\", \"File\", \"FileOrCreate\", \"Socket\"",
                ],
            ),
            (
                json!({"name": "v", "secret": {"secretName": "s", "defaultMode": 512}}),
                vec![
                    "v[0].secret.defaultMode: Invalid value: 512: must be a number between 0 and 0777 (octal), both inclusive",
                ],
            ),
            (
                json!({"name": "v", "configMap": {"name": "c", "items": [{"key": "k", "path": "/x"}]}}),
                vec![
                    "v[0].configMap.items[0].path: Invalid value: \"/x\": must be a relative path",
                ],
            ),
            (
                json!({"name": "v", "downwardAPI": {"items": [{"path": "..a"}]}}),
                vec![
                    "v[0].downwardAPI.path: Invalid value: \"..a\": must not start with '..'",
                    "v[0].downwardAPI: Required value: one of fieldRef and resourceFieldRef is required",
                ],
            ),
            (
                json!({"name": "v", "projected": {"sources": [
                    {"serviceAccountToken": {"expirationSeconds": 10, "path": "t"}},
                    {"secret": {"name": "s", "items": [{"key": "k", "path": "t"}]}}]}}),
                vec![
                    "v[0].projected.sources[0].serviceAccountToken.expirationSeconds: Invalid value: 10: may not specify a duration less than 10 minutes",
                    "v[0].projected: Invalid value: \"s\": conflicting duplicate paths",
                ],
            ),
            (
                json!({"name": "v", "persistentVolumeClaim": {}}),
                vec!["v[0].persistentVolumeClaim.claimName: Required value"],
            ),
            (
                json!({"name": "v", "emptyDir": {"sizeLimit": "-1"}}),
                vec![
                    "v[0].emptyDir.sizeLimit: Forbidden: SizeLimit field must be a valid resource quantity",
                ],
            ),
        ] {
            let spec = json!({"volumes": [volume]});
            let got: Vec<_> = volumes(&spec, "v").1.iter().map(ToString::to_string).collect();
            assert_eq!(got, wanted, "{volume}");
        }
    }
}
