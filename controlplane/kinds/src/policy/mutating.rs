//! MutatingAdmissionPolicies, compiled.
//!
//! Owns: what changes a policy wants. Must not know: how they are made, or which policies are asked again.

use serde_json::Value as Json;

use super::conditions::Conditions;
use super::evaluation::{Expression, Run, SPENT, Spent, Subject, Variables};
use super::sight::Sight;
use super::validating::{BUDGET, variables};
use crate::cel::{Object, Type};
use crate::kinds::look::Look as _;

/// A policy.
#[derive(Debug)]
pub struct MutatingPolicy {
    fails_open: bool,
    conditions: Conditions,
    variables: Variables,
    mutations: Vec<Mutation>,
}

#[derive(Debug)]
struct Mutation {
    is_patch: bool,
    expression: Expression,
}

/// A change that a policy wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyPatch {
    /// A JSON patch.
    Patch(Json),
    /// Fields to be merged into the object.
    Apply(Json),
}

/// What the expression of a mutation must make.
pub(crate) fn wanted(is_patch: bool) -> Type {
    if is_patch { Type::list(Object::patch()) } else { Object::any("Object") }
}

impl MutatingPolicy {
    /// Compiles the `spec` of a policy. What cannot be compiled fails when it is needed.
    pub fn new(spec: &Json) -> Self {
        let sight = Sight { params: spec.has("paramKind"), authorizer: true };
        let (variables, environment) = variables(spec, sight);
        let environment = environment.with_patches();
        let mutation = |one: &Json| {
            let is_patch = one.text("patchType") == "JSONPatch";
            let field = if is_patch { "jsonPatch" } else { "applyConfiguration" };
            let source = one.get_or_null(field).text("expression");
            let expression = Expression::new(source, &environment, &[wanted(is_patch)]);
            Mutation { is_patch, expression }
        };
        Self {
            fails_open: spec.text("failurePolicy") == "Ignore",
            conditions: Conditions::new(spec, sight.params),
            mutations: spec.list("mutations").iter().map(mutation).collect(),
            variables,
        }
    }

    /// Whether the match conditions hold.
    pub fn concerns(&self, subject: &Subject<'_>) -> Result<bool, String> {
        self.conditions.hold(subject, self.fails_open)
    }

    /// How many mutations there are.
    pub fn count(&self) -> usize {
        self.mutations.len()
    }

    /// The change that one of the mutations wants, by its place.
    pub fn change(&self, index: usize, subject: &Subject<'_>) -> Result<PolicyPatch, String> {
        let Some(Mutation { is_patch, expression }) = self.mutations.get(index) else {
            return Err("there is no such mutation".into());
        };
        let program = expression.program.as_ref().map_err(Clone::clone)?;
        let mut run = Run::new(subject, Some(&self.variables), BUDGET);
        let value = match run.evaluate(expression) {
            Ok(value) => value?,
            Err(Spent) => return Err(SPENT.into()),
        };
        if let Some(why) = program.misnamed() {
            return Err(format!("type mismatch: {why}"));
        }
        let json = value.to_json().ok_or("the expression evaluated to a type that has no JSON")?;
        Ok(if *is_patch { PolicyPatch::Patch(json) } else { PolicyPatch::Apply(json) })
    }
}
