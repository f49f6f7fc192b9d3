//! Checks of the in-tree volume plugins (iSCSI, Fibre Channel, cloud disks …) beyond their required
//! fields. Pods and PersistentVolumes share them.

use std::sync::LazyLock;

use kijabi_model::field::FieldError;
use regex::Regex;
use serde_json::Value;

use crate::check;
use crate::kinds::look::Look;

static ISCSI_NAME: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"^(?:iqn.*)?iqn\.[0-9]{4}-[0-9]{2}\.[[:alnum:].-]+:[^,;*&$|\s]+$|^eui.[[:alnum:]]{16}$|^naa.[[:alnum:]]{32}$";
    Regex::new(pattern).expect("a constant pattern compiles")
});

/// Validates the volume source of type `kind` at `path`.
pub(crate) fn plugin_source(kind: &str, source: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = match kind {
        "iscsi" => validate_iscsi(source, path),
        "fc" => validate_fibre_channel(source, path),
        "flocker" => validate_flocker(source, path),
        "flexVolume" => validate_flex_options(source, path),
        "azureDisk" => validate_azure_disk(source, path),
        "gcePersistentDisk" | "awsElasticBlockStore" => validate_byte(source, "partition", path),
        "rbd" | "cephfs" if source.list("monitors").is_empty() => {
            vec![FieldError::required(format!("{path}.monitors"), "")]
        }
        "quobyte" => {
            let registry = source.text("registry");
            let is_wrong =
                !registry.is_empty() && !registry.split(',').all(|one| one.contains(':'));
            let detail = "must be a host:port pair or multiple pairs separated by commas";
            Vec::from_iter(
                is_wrong.then(|| check::invalid(format!("{path}.registry"), registry, detail)),
            )
        }
        "storageos" => {
            let given =
                ["volumeName", "volumeNamespace"].into_iter().filter(|field| source.has(field));
            given
                .flat_map(|field| check::dns_label(&format!("{path}.{field}"), source.text(field)))
                .collect()
        }
        _ => Vec::new(),
    };
    if matches!(kind, "cinder" | "storageos") && source.has("secretRef") {
        errors.extend(check::required(
            &format!("{path}.secretRef"),
            &source["secretRef"],
            &["name"],
        ));
    }
    errors
}

fn validate_byte(source: &Value, field: &str, path: &str) -> Vec<FieldError> {
    check::within(&format!("{path}.{field}"), source.int(field), 0, 255)
}

fn validate_iscsi(source: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let iqn = Some(source.text("iqn")).filter(|iqn| !iqn.is_empty());
    for (field, name) in [("iqn", iqn), ("initiatorname", source["initiatorName"].as_str())] {
        if let Some(name) = name.filter(|name| !ISCSI_NAME.is_match(name)) {
            let is_known = ["iqn", "eui", "naa"].iter().any(|prefix| name.starts_with(prefix));
            let hint = if is_known { "" } else { " starting with iqn, eui, or naa" };
            errors.push(check::invalid(
                format!("{path}.{field}"),
                name,
                &format!("must be valid format{hint}"),
            ));
        }
    }
    errors.extend(validate_byte(source, "lun", path));
    if (source.flag("chapAuthDiscovery") || source.flag("chapAuthSession"))
        && !source.has("secretRef")
    {
        errors.push(FieldError::required(format!("{path}.secretRef"), ""));
    }
    errors
}

fn validate_fibre_channel(source: &Value, path: &str) -> Vec<FieldError> {
    let at = format!("{path}.targetWWNs");
    let (has_targets, has_ids) =
        (!source.list("targetWWNs").is_empty(), !source.list("wwids").is_empty());
    let mut errors = Vec::new();
    if !has_targets && !has_ids {
        errors.push(FieldError::required(
            at,
            "must specify either targetWWNs or wwids, but not both",
        ));
    } else if has_targets && has_ids {
        let detail = "targetWWNs and wwids can not be specified simultaneously";
        errors.push(FieldError::invalid(at, &source["targetWWNs"], detail));
    }
    if has_targets && !source.has("lun") {
        errors.push(FieldError::required(
            format!("{path}.lun"),
            "lun is required if targetWWNs is specified",
        ));
    } else if has_targets {
        errors.extend(validate_byte(source, "lun", path));
    }
    errors
}

fn validate_flocker(source: &Value, path: &str) -> Vec<FieldError> {
    let error = match (source.text("datasetName"), source.text("datasetUUID")) {
        ("", "") => FieldError::required(path, "one of datasetName and datasetUUID is required"),
        (name, "") if name.contains('/') => {
            check::invalid(format!("{path}.datasetName"), name, "must not contain '/'")
        }
        ("", _) | (_, "") => return Vec::new(),
        _ => check::invalid(
            path,
            "resource",
            "datasetName and datasetUUID can not be specified simultaneously",
        ),
    };
    vec![error]
}

fn validate_flex_options(source: &Value, path: &str) -> Vec<FieldError> {
    let is_reserved = |key: &&str| {
        let domain = key.split('/').next().unwrap_or_default().to_lowercase();
        let mut labels = domain.rsplit('.');
        labels.next() == Some("io") && matches!(labels.next(), Some("kubernetes" | "k8s"))
    };
    let detail = "kubernetes.io and k8s.io namespaces are reserved";
    let keys = source.entries("options").into_iter().map(|(key, _)| key).filter(is_reserved);
    keys.map(|key| check::invalid(format!("{path}.options[{key}]"), key, detail)).collect()
}

fn validate_azure_disk(source: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (field, words) in [
        ("cachingMode", ["None", "ReadOnly", "ReadWrite"]),
        ("kind", ["Dedicated", "Managed", "Shared"]),
    ] {
        if let Some(word) = source[field].as_str() {
            errors.extend(check::one_of(&format!("{path}.{field}"), word, &words));
        }
    }
    let (start, form) = match source.text("kind") {
        "Managed" => (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        _ => {
            ("https://", "https://{account-name}.blob.windows.net/{container-name}/{disk-name}.vhd")
        }
    };
    if !source.text("diskURI").starts_with(start) {
        errors.push(FieldError::not_supported(
            format!("{path}.diskURI"),
            &source["diskURI"],
            &[form],
        ));
    }
    errors
}
