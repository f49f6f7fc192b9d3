//! Validation of a Binding, the request that assigns a pod to a node. It is never stored.

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::check;
use super::look::Look;
use crate::strategy::Strategy;

/// The strategy for Bindings.
#[derive(Debug)]
pub(crate) struct Binding;

impl Strategy for Binding {
    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let target = object.get_or_null("target");
        let mut errors = Vec::new();
        if !matches!(target.text("kind"), "" | "Node") {
            let kind = target.get_or_null("kind");
            errors.push(FieldError::not_supported("target.kind", kind, &["Node", "<empty>"]));
        }
        if target.text("name").is_empty() {
            errors.push(FieldError::required("target.name", ""));
        } else {
            errors.extend(check::dns_subdomain("target.name", target.text("name")));
        }
        errors
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        check::path_segment_name(name, prefix)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_binding_names_a_node() {
        let got: Vec<_> = Binding
            .validate_create(&json!({"target": {"kind": "Pod"}}))
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            got,
            [
                "target.kind: Unsupported value: \"Pod\": supported values: \"Node\", \"<empty>\"",
                "target.name: Required value",
            ]
        );
    }
}
