//! Match conditions: whether a policy or webhook is asked about a request at all.
//!
//! Owns: what follows from several conditions, some of which may fail.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::evaluation::{Expression, Run, SPENT, Spent, Subject};
use super::sight::Sight;
use crate::cel::{Type, Value};
use crate::kinds::look::Look as _;

/// What the conditions of one policy or webhook may cost.
const BUDGET: u64 = 2_500_000;

/// The conditions of a policy or webhook, compiled.
#[derive(Debug, Default)]
pub struct Conditions(Vec<Expression>);

impl Conditions {
    /// Those in the field `matchConditions`. Only a policy with parameters has the variable `params`.
    pub fn new(source: &Json, has_params: bool) -> Self {
        let environment = Sight { params: has_params, authorizer: true }.environment();
        let all = source.list("matchConditions").iter();
        let all =
            all.map(|one| Expression::new(one.text("expression"), &environment, &[Type::Bool]));
        Self(all.collect())
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all of them hold. One that does not is enough, whatever is wrong with the others; if only
    /// errors are left, the failure policy decides.
    pub fn hold(&self, subject: &Subject<'_>, fails_open: bool) -> Result<bool, String> {
        // As in Kubernetes, they do not see the namespace.
        let subject = Subject { namespace: &Json::Null, ..subject.clone() };
        let failed = |why: String| if fails_open { Ok(false) } else { Err(why) };
        let mut run = Run::new(&subject, None, BUDGET);
        let (mut errors, mut holds) = (Vec::new(), true);
        for condition in &self.0 {
            match run.evaluate(condition) {
                Ok(Ok(Value::Bool(value))) => holds &= value,
                Ok(Ok(_)) => {}
                Ok(Err(why)) => errors.push(why),
                Err(Spent) => return failed(SPENT.into()),
            }
        }
        if holds && !errors.is_empty() { failed(joined(&errors)) } else { Ok(holds) }
    }
}

/// Several errors in one text, each once.
fn joined(errors: &[String]) -> String {
    let mut seen = BTreeSet::new();
    let all: Vec<&str> =
        errors.iter().map(String::as_str).filter(|error| seen.insert(*error)).collect();
    match all.as_slice() {
        [one] => (*one).to_owned(),
        several => format!("[{}]", several.join(", ")),
    }
}
