//! Validation and table rows for storage.k8s.io/v1 VolumeAttachment.
//!
//! The spec is immutable: a volume that moves gets a new attachment.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check;
use super::look::{EditFields, Look};
use super::persistentvolume::inline_spec;
use super::pod::volume_check::driver_name;
use super::show;
use crate::strategy::Strategy;

const METADATA_BYTES_MAX: usize = 256 * 1024;
const MESSAGE_BYTES_MAX: usize = 1024;

/// The strategy for VolumeAttachments.
#[derive(Debug)]
pub(crate) struct VolumeAttachment;

impl Strategy for VolumeAttachment {
    fn prepare_create(&self, object: &mut Value) {
        object.put("status", serde_json::json!({"attached": false}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
        for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
            object.child("metadata").copy_field(field, old.get_or_null("metadata"));
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let spec = object.get_or_null("spec");
        let mut errors = driver_name(spec.text("attacher"), "spec.attacher");
        errors.extend(validate_common(object));
        let name = spec.get_or_null("source").get_or_null("persistentVolumeName");
        if let Some(name) = name.as_str() {
            errors.extend(check::dns_subdomain("spec.source.persistentVolumeName", name));
        }
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = check::required("spec", &object["spec"], &["attacher"]);
        errors.extend(validate_common(object));
        errors.extend(check::unchanged("spec", object, old));
        errors
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        self.validate_update(object, old)
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = object.get_or_null("spec");
        vec![
            show::name(object),
            spec.text("attacher").into(),
            spec.get_or_null("source").text("persistentVolumeName").into(),
            spec.text("nodeName").into(),
            object.get_or_null("status").flag("attached").into(),
            show::age(object, now),
        ]
    }
}

/// The validation common to create and update.
fn validate_common(object: &Value) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let mut errors = validate_source(spec.get_or_null("source"));
    errors.extend(check::dns_subdomain("spec.nodeName", spec.text("nodeName")));
    errors.extend(validate_status(object.get_or_null("status")));
    errors
}

fn validate_source(source: &Value) -> Vec<FieldError> {
    let one = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    let path = "spec.source";
    match (source.has("inlineVolumeSpec"), source.has("persistentVolumeName")) {
        (false, false) => vec![FieldError::required(path, one)],
        (true, true) => vec![FieldError::forbidden(path, one)],
        (false, true) if source.text("persistentVolumeName").is_empty() => {
            let detail = "must specify non empty persistentVolumeName";
            vec![FieldError::required(format!("{path}.persistentVolumeName"), detail)]
        }
        (false, true) => Vec::new(),
        (true, false) => {
            inline_spec(source.get_or_null("inlineVolumeSpec"), "spec.source.inlineVolumeSpec")
        }
    }
}

fn validate_status(status: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let metadata = status.entries("attachmentMetadata");
    let bytes: usize =
        metadata.iter().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum();
    if bytes > METADATA_BYTES_MAX {
        errors.push(check::too_long("status.attachmentMetadata", METADATA_BYTES_MAX));
    }
    for field in ["attachError", "detachError"] {
        let error = status.get_or_null(field);
        if error.text("message").len() > MESSAGE_BYTES_MAX {
            // Kubernetes' message names this limit, not the one that it enforces.
            let path = format!("status.{field}.message");
            errors.push(check::too_long(&path, METADATA_BYTES_MAX));
        }
        if error.int("errorCode") < 0 {
            let path = format!("status.{field}.errorCode");
            let detail = "must be between 0 and 2147483647, inclusive";
            errors.push(FieldError::invalid(path, &error["errorCode"], detail));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_attachment_names_one_volume_and_stays_as_it_is() {
        let attachment = |source: Value| json!({"spec": {"attacher": "d.example.com", "nodeName": "a", "source": source}});
        let good = attachment(json!({"persistentVolumeName": "v"}));
        assert_eq!(VolumeAttachment.validate_create(&good), []);
        let none = VolumeAttachment.validate_create(&attachment(json!({})));
        assert_eq!(
            none[0].to_string(),
            "spec.source: Required value: must specify exactly one of inlineVolumeSpec and persistentVolumeName"
        );
        let other = attachment(json!({"persistentVolumeName": "w"}));
        let errors = VolumeAttachment.validate_update(&other, &good);
        assert!(errors[0].to_string().ends_with("field is immutable"), "{errors:?}");
    }
}
