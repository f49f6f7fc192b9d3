//! Evaluates `matchConditions`, which decide whether a policy or webhook applies to a request.

use std::collections::BTreeSet;

use kijabi_cel::{Type, Value};
use serde_json::Value as Json;

use super::evaluation::{BUDGET_EXCEEDED, BudgetExceeded, Evaluation, Expression, Subject};
use crate::admission_env::OptionalVars;
use crate::kinds::look::Look as _;

/// The cost budget of one policy's or webhook's conditions.
const BUDGET: u64 = 2_500_000;

/// The conditions of a policy or webhook, compiled.
#[derive(Debug, Default)]
pub struct Conditions(Vec<Expression>);

impl Conditions {
    /// Compiles `matchConditions`. Only a policy with parameters has the variable `params`.
    pub fn new(source: &Json, has_params: bool) -> Self {
        let environment = OptionalVars { params: has_params, authorizer: true }.environment();
        let all = source.list("matchConditions").iter();
        let all =
            all.map(|one| Expression::new(one.text("expression"), &environment, &[Type::Bool]));
        Self(all.collect())
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all conditions are true. Any false condition wins over errors; otherwise the failure
    /// policy decides what an error means.
    pub fn hold(&self, subject: &Subject<'_>, fails_open: bool) -> Result<bool, String> {
        // As in Kubernetes, they do not see the namespace.
        let subject = Subject { namespace: &Json::Null, ..subject.clone() };
        let failed = |why: String| if fails_open { Ok(false) } else { Err(why) };
        let mut run = Evaluation::new(&subject, None, BUDGET);
        let (mut errors, mut holds) = (Vec::new(), true);
        for condition in &self.0 {
            match run.evaluate(condition) {
                Ok(Ok(Value::Bool(value))) => holds &= value,
                Ok(Ok(_)) => {}
                Ok(Err(why)) => errors.push(why),
                Err(BudgetExceeded) => return failed(BUDGET_EXCEEDED.into()),
            }
        }
        if holds && !errors.is_empty() { failed(joined(&errors)) } else { Ok(holds) }
    }
}

/// Joins distinct errors into one message.
fn joined(errors: &[String]) -> String {
    let mut seen = BTreeSet::new();
    let all: Vec<&str> =
        errors.iter().map(String::as_str).filter(|error| seen.insert(*error)).collect();
    match all.as_slice() {
        [one] => (*one).to_owned(),
        several => format!("[{}]", several.join(", ")),
    }
}
