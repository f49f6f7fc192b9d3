//! Validation and table rows for coordination.k8s.io/v1 Lease. An update may create one.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check;
use super::look::Look;
use super::show;
use crate::strategy::Strategy;

/// The strategy for Leases.
#[derive(Debug)]
pub(crate) struct Lease;

impl Strategy for Lease {
    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let spec = object.get_or_null("spec");
        if spec.int_opt("leaseDurationSeconds").is_some_and(|seconds| seconds <= 0) {
            let value = spec.get_or_null("leaseDurationSeconds");
            errors.push(FieldError::invalid(
                "spec.leaseDurationSeconds",
                value,
                "must be greater than 0",
            ));
        }
        errors.extend(check::not_negative(
            "spec.leaseTransitions",
            spec.get_or_null("leaseTransitions"),
        ));
        match spec.get_or_null("strategy").as_str() {
            Some(name) if name.contains('/') => {
                errors.extend(check::qualified_name("spec.strategy", name));
            }
            Some(name) => {
                errors.extend(check::one_of("spec.strategy", name, &["OldestEmulationVersion"]));
            }
            None if spec.text("preferredHolder").is_empty() => {}
            None => {
                let detail = "may only be specified if `strategy` is defined";
                errors.push(FieldError::forbidden("spec.preferredHolder", detail));
            }
        }
        errors
    }

    fn validate_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate_create(object)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let holder = object.get_or_null("spec").text("holderIdentity");
        vec![show::name(object), holder.into(), show::age(object, now)]
    }

    fn may_create_on_update(&self) -> bool {
        true
    }

    fn may_update_unconditionally(&self) -> bool {
        false
    }

    fn takes_any_finalizer(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_fields_get_their_validation_messages() {
        let lease = json!({"spec": {"leaseDurationSeconds": 0, "leaseTransitions": -1,
            "preferredHolder": "a"}});
        let got: Vec<_> = Lease.validate_create(&lease).iter().map(ToString::to_string).collect();
        assert_eq!(
            got,
            [
                "spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0",
                "spec.leaseTransitions: Invalid value: -1: must be greater than or equal to 0",
                "spec.preferredHolder: Forbidden: may only be specified if `strategy` is defined",
            ]
        );
    }
}
