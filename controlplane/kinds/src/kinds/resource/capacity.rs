//! Validation of a `requestPolicy`: the portions in which claims share a device's capacity.

use kijabi_model::field::FieldError;
use kijabi_model::quantity::Quantity;
use serde_json::Value;

use crate::check;
use crate::kinds::look::Look as _;
use crate::kinds::pod::resources::amount;

const VALUES_MAX: usize = 10;

pub(super) fn validate(capacity: &Value, is_shared: bool, path: &str) -> Vec<FieldError> {
    const ONE: &str = r#"exactly one policy can be specified, cannot specify "validValues" and "validRange" at the same time"#;
    let (policy, path) = (&capacity["requestPolicy"], format!("{path}.requestPolicy"));
    if !policy.is_null() && !is_shared {
        return vec![FieldError::forbidden(path, "allowMultipleAllocations must be true")];
    }
    let field = match (policy.has("validValues"), policy.has("validRange")) {
        (true, true) => return vec![FieldError::forbidden(path, ONE)],
        (true, false) => "validValues",
        (false, true) => "validRange",
        (false, false) => return Vec::new(),
    };
    let Some(default) = amount(&policy["default"]) else {
        return vec![FieldError::required(
            format!("{path}.default"),
            &format!("required when {field} is defined"),
        )];
    };
    let (whole, path) =
        (amount(&capacity["value"]).unwrap_or(Quantity::ZERO), format!("{path}.{field}"));
    match &policy[field] {
        Value::Array(all) => validate_values(all, default, whole, &path),
        limits => validate_range(limits, default, whole, &path),
    }
}

fn validate_values(
    all: &[Value],
    default: Quantity,
    whole: Quantity,
    path: &str,
) -> Vec<FieldError> {
    if all.len() > VALUES_MAX {
        return vec![check::too_many(path, all.len(), VALUES_MAX)];
    }
    let (all, mut errors): (Vec<_>, _) = (all.iter().filter_map(amount).collect(), Vec::new());
    for (at, value) in all.iter().enumerate() {
        let (path, shown) = (format!("{path}[{at}]"), value.to_string());
        if all[..at].last() > Some(value) {
            errors.push(check::invalid(&path, &shown, "values must be sorted in ascending order"));
        }
        if *value > whole {
            errors.push(check::invalid(
                &path,
                &shown,
                &format!("option is larger than capacity value: {whole}"),
            ));
        }
        if all[..at].contains(value) {
            errors.push(FieldError::duplicate(path, &shown.into()));
        }
    }
    if !all.contains(&default) {
        errors.push(check::invalid(
            path,
            &default.to_string(),
            "default value is not valid according to the requestPolicy",
        ));
    }
    errors
}

fn validate_range(
    limits: &Value,
    default: Quantity,
    whole: Quantity,
    path: &str,
) -> Vec<FieldError> {
    let [Some(min), max, step] = ["min", "max", "step"].map(|field| amount(&limits[field])) else {
        return vec![FieldError::required(
            format!("{path}.min"),
            "required when validRange is defined",
        )];
    };
    let mut errors = Vec::new();
    let mut refuse = |is_wrong: bool, field: &str, value: Quantity, detail: String| {
        if is_wrong {
            errors.push(check::invalid(format!("{path}.{field}"), &value.to_string(), &detail));
        }
    };
    refuse(min > whole, "min", min, format!("min is larger than capacity value: {whole}"));
    refuse(default < min, "min", default, format!("default is less than min: {min}"));
    if let Some(max) = max {
        refuse(min > max, "max", min, format!("min is larger than max: {max}"));
        refuse(max > whole, "max", max, format!("max is larger than capacity value: {whole}"));
        refuse(default > max, "max", default, format!("default is more than max: {max}"));
    }
    if let Some(step) = step {
        refuse(step.sign() <= 0, "step", step, "must be greater than zero".into());
        let next = min.plus(step);
        refuse(
            next > whole,
            "step",
            step,
            format!("one step {next} is larger than capacity value: {whole}"),
        );
        for value in [default].into_iter().chain(max) {
            let rest = value.units().saturating_sub(min.units()).checked_rem(step.units());
            refuse(
                rest.is_some_and(|it| it != 0),
                "step",
                value,
                format!("value is not a multiple of a given step ({step}) from ({min})"),
            );
        }
    }
    errors
}
