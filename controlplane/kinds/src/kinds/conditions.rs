//! Validation of standard conditions (`metav1.Condition`).

use kijabi_model::field::FieldError;
use kijabi_model::name;
use serde_json::Value;

use super::check;
use super::look::{Look, Repeats};

const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// Validates the `conditions` of `owner`, whose path is `path`.
pub(super) fn validate(owner: &Value, path: &str) -> Vec<FieldError> {
    let all = owner.list("conditions");
    let repeats = Repeats::by(all, "type");
    let mut errors = Vec::new();
    for (index, one) in all.iter().enumerate() {
        let path = format!("{path}.conditions[{index}]");
        let at = |field: &str| format!("{path}.{field}");
        if repeats.at(index) {
            errors.push(FieldError::duplicate(at("type"), &one["type"]));
        }
        errors.extend(check::qualified_name(&at("type"), one.text("type")));
        errors.extend(check::one_of(
            &at("status"),
            one.text("status"),
            &["False", "True", "Unknown"],
        ));
        errors.extend(check::not_negative(&at("observedGeneration"), &one["observedGeneration"]));
        errors.extend(check::required(&path, one, &["lastTransitionTime", "reason"]));
        errors.extend(validate_reason(&at("reason"), one.text("reason")));
        for (field, most) in [("reason", REASON_BYTES_MAX), ("message", MESSAGE_BYTES_MAX)] {
            if one.text(field).len() > most {
                errors.push(check::too_long(&at(field), most));
            }
        }
    }
    errors
}

fn validate_reason(path: &str, reason: &str) -> Option<FieldError> {
    let is_valid = reason.starts_with(|first: char| first.is_ascii_alphabetic())
        && !reason.ends_with([',', ':'])
        && reason.chars().all(|one| one.is_ascii_alphanumeric() || "_,:".contains(one));
    if reason.is_empty() || is_valid {
        return None;
    }
    let detail = name::not_matching(
        "a condition reason must start with alphabetic character, optionally followed by a string of \
         alphanumeric characters or '_,:', and must end with an alphanumeric character or '_'",
        "[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?",
        &["my_name", "MY_NAME", "MyName", "ReasonA,ReasonB", "ReasonA:ReasonB"],
    );
    Some(check::invalid(path, reason, &detail))
}

/// Whether a status has this condition, and it is true.
pub(super) fn is_true(status: &Value, wanted: &str) -> bool {
    status.list("conditions").iter().any(|one| one["type"] == wanted && one["status"] == "True")
}
