//! Compiles a MutatingAdmissionPolicy and computes its patches. The caller applies them and handles
//! reinvocation.

use serde_json::Value as Json;

use super::conditions::Conditions;
use super::evaluation::{
    BUDGET_EXCEEDED, BudgetExceeded, Evaluation, Expression, Subject, Variables,
};
use super::validating::{BUDGET, variables};
use crate::admission_env::{OptionalVars, mutation_type};
use crate::kinds::look::Look as _;

/// A compiled MutatingAdmissionPolicy.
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

/// The result of one mutation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyPatch {
    /// A JSON patch.
    Patch(Json),
    /// An apply configuration to merge into the object.
    Apply(Json),
}

impl MutatingPolicy {
    /// Compiles a policy's `spec`. Compile errors surface at evaluation.
    pub fn new(spec: &Json) -> Self {
        let declared = OptionalVars { params: spec.has("paramKind"), authorizer: true };
        let (variables, environment) = variables(spec, declared);
        let environment = environment.with_patches();
        let mutation = |one: &Json| {
            let is_patch = one.text("patchType") == "JSONPatch";
            let field = if is_patch { "jsonPatch" } else { "applyConfiguration" };
            let source = one.get_or_null(field).text("expression");
            let expression = Expression::new(source, &environment, &[mutation_type(is_patch)]);
            Mutation { is_patch, expression }
        };
        Self {
            fails_open: spec.text("failurePolicy") == "Ignore",
            conditions: Conditions::new(spec, declared.params),
            mutations: spec.list("mutations").iter().map(mutation).collect(),
            variables,
        }
    }

    /// Whether the match conditions hold.
    pub fn matches(&self, subject: &Subject<'_>) -> Result<bool, String> {
        self.conditions.hold(subject, self.fails_open)
    }

    /// How many mutations there are.
    pub fn count(&self) -> usize {
        self.mutations.len()
    }

    /// Evaluates the mutation at `index`.
    pub fn evaluate(&self, index: usize, subject: &Subject<'_>) -> Result<PolicyPatch, String> {
        let Some(Mutation { is_patch, expression }) = self.mutations.get(index) else {
            return Err("there is no such mutation".into());
        };
        let program = expression.program.as_ref().map_err(Clone::clone)?;
        let mut run = Evaluation::new(subject, Some(&self.variables), BUDGET);
        let value = match run.evaluate(expression) {
            Ok(value) => value?,
            Err(BudgetExceeded) => return Err(BUDGET_EXCEEDED.into()),
        };
        if let Some(why) = program.misnamed() {
            return Err(format!("type mismatch: {why}"));
        }
        let json = value.to_json().ok_or("the expression evaluated to a type that has no JSON")?;
        Ok(if *is_patch { PolicyPatch::Patch(json) } else { PolicyPatch::Apply(json) })
    }
}
