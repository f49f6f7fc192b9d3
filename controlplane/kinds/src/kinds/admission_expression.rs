//! Validation of CEL expressions and `matchConditions` in admission policies and webhooks.

use kijabi_cel::{Environment, Program, Type};
use kijabi_model::field::{FieldError, Reason};
use serde_json::Value;

use super::check;
use super::look::{Look, Repeats};
use crate::admission_env::{CompileError, OptionalVars, compile};

const CONDITIONS_MAX: usize = 64;

/// Compiles an expression and checks its result type against the allowed types, if any.
pub(crate) fn expression(
    path: &str,
    source: &str,
    environment: &Environment,
    wanted: &[Type],
) -> Result<Program, FieldError> {
    compile(source, environment, wanted).map_err(|wrong| match wrong {
        CompileError::Invalid(why) => check::invalid(path, source, &why),
        CompileError::Internal(why) => {
            FieldError::with(Reason::Internal, path, "Internal error", &why)
        }
    })
}

/// Checks the field `matchConditions`. A policy with parameters has the variable `params` there.
pub(crate) fn match_conditions(path: &str, owner: &Value, has_params: bool) -> Vec<FieldError> {
    let all = owner.list("matchConditions");
    if all.is_empty() {
        return Vec::new();
    }
    let mut errors = Vec::new();
    if all.len() > CONDITIONS_MAX {
        errors.push(check::too_many(path, all.len(), CONDITIONS_MAX));
    }
    let environment = OptionalVars { params: has_params, authorizer: true }.environment();
    let names = Repeats::by(all, "name");
    for (index, condition) in all.iter().enumerate() {
        let at = |field: &str| format!("{path}[{index}].{field}");
        match condition.text("expression").trim() {
            "" => errors.push(FieldError::required(at("expression"), "")),
            source => {
                let compiled = expression(&at("expression"), source, &environment, &[Type::Bool]);
                errors.extend(compiled.err());
            }
        }
        let name = condition.text("name");
        if name.is_empty() {
            errors.push(FieldError::required(at("name"), ""));
            continue;
        }
        errors.extend(check::qualified_name(&at("name"), name));
        if names.at(index) {
            errors.push(FieldError::duplicate(at("name"), &name.into()));
        }
    }
    errors
}
