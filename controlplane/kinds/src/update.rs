//! Validation of updates, with ratcheting for what is already stored.
//!
//! An earlier release may have stored an object that today's rules refuse. Its finalizers must remain
//! removable and its status writable, so an update is refused only for errors that it introduces.

use kijabi_model::field::FieldError;
use kijabi_model::{name, objectmeta};
use serde_json::Value;

use crate::check::only_new;
use crate::kind::Kind;
use crate::strategy::Strategy;

/// The kinds whose updates check `generateName` as a creation does.
const CHECKS_GENERATE_NAME: &str = "CSINode CSIStorageCapacity ConfigMap ControllerRevision DeviceClass \
    EndpointSlice Endpoints FlowSchema IPAddress Ingress IngressClass Job LimitRange NetworkPolicy Node \
    PersistentVolume PersistentVolumeClaim PriorityLevelConfiguration ReplicationController ResourceClaim \
    RuntimeClass Secret ServiceAccount StorageClass ValidatingAdmissionPolicy \
    ValidatingAdmissionPolicyBinding ValidatingWebhookConfiguration MutatingAdmissionPolicy \
    MutatingAdmissionPolicyBinding MutatingWebhookConfiguration VolumeAttachment VolumeAttributesClass";

impl Kind {
    /// Validates the metadata of an update; `is_main` is false for a subresource.
    pub fn metadata_update_errors(
        &self,
        object: &Value,
        old: &Value,
        is_main: bool,
    ) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let is_changed = |field: &str| object["metadata"][field] != old["metadata"][field];
        if is_changed("finalizers") || is_changed("generateName") {
            let is_strict =
                is_main && CHECKS_GENERATE_NAME.split_whitespace().any(|one| one == self.kind);
            let rule = |name: &str, prefix| {
                if is_strict {
                    self.rules().validate_name(name, prefix)
                } else {
                    name::path_segment(name, prefix)
                }
            };
            let as_new = |one| objectmeta::validate_any_create(one, self.namespaced, rule);
            errors = only_new(as_new(object), || as_new(old));
            errors.retain(|error| {
                matches!(&*error.field, "metadata.finalizers" | "metadata.generateName")
            });
        }
        errors.extend(
            if self.rules().takes_any_finalizer() || !is_main && self.kind == "CronJob" {
                objectmeta::validate_any_update(object, old)
            } else {
                objectmeta::validate_update(object, old)
            },
        );
        errors
    }

    /// Validates an update of the main resource, except for `metadata`. `rules` may depend on the
    /// cluster's configuration.
    pub fn update_errors_by(
        &self,
        rules: &dyn Strategy,
        object: &Value,
        old: &Value,
    ) -> Vec<FieldError> {
        self.ratcheted(object, old, |object, old| rules.validate_update(object, old))
    }

    /// Validates a `/status` update.
    pub fn status_update_errors(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        self.ratcheted(object, old, |object, old| self.rules().validate_status_update(object, old))
    }

    fn ratcheted(
        &self,
        object: &Value,
        old: &Value,
        validate: impl Fn(&Value, &Value) -> Vec<FieldError>,
    ) -> Vec<FieldError> {
        let errors = validate(object, old);
        // Custom resources ratchet by their schema, and a transition rule may refuse what is unchanged.
        if errors.is_empty() || self.custom.is_some() {
            return errors;
        }
        // A default that is newer than the stored object is no change.
        let [object, old] = [object, old].map(|one| {
            let mut one = one.clone();
            self.rules().default(&mut one);
            one
        });
        let introduced = only_new(validate(&object, &old), || validate(&old, &old));
        if introduced.is_empty() { introduced } else { only_new(errors, || validate(&old, &old)) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::catalogue::by_kind;

    #[test]
    fn a_stored_error_does_not_block_other_changes() {
        let kind = by_kind("node.k8s.io", "v1", "RuntimeClass").unwrap();
        let class = |cpu: &str, handler: &str| json!({"handler": handler, "overhead": {"podFixed": {"cpu": cpu}}});
        let fields = |new, old| -> Vec<String> {
            kind.update_errors_by(kind.rules(), &new, &old)
                .into_iter()
                .map(|error| error.field)
                .collect()
        };
        assert!(fields(class("-1", "h"), class("-1", "h")).is_empty());
        assert_eq!(fields(class("-1", "other"), class("-1", "h")), ["handler"]);
        assert_eq!(fields(class("-2", "h"), class("-1", "h")), ["overhead.limits[cpu]"]);
        assert_eq!(fields(class("-1", "h"), class("1", "h")), ["overhead.limits[cpu]"]);
    }

    #[test]
    fn a_newer_default_is_no_change() {
        let kind = by_kind("", "v1", "PersistentVolumeClaim").unwrap();
        let old = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {
            "accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem",
            "resources": {"requests": {"storage": "1500u"}}}});
        let mut new = old.clone();
        kind.rules().default(&mut new);
        assert_eq!(new["spec"]["resources"]["requests"]["storage"], "2m");
        assert_eq!(kind.update_errors_by(kind.rules(), &new, &old), []);
    }
}
