//! Compiles and evaluates a ValidatingAdmissionPolicy, giving denials and audit annotations. The
//! caller applies the binding's `validationActions`.

use kijabi_cel::{Environment, Type, Value};
use serde_json::Value as Json;

use super::conditions::Conditions;
use super::evaluation::{
    BUDGET_EXCEEDED, BudgetExceeded, Evaluation, Expression, Subject, Variables,
};
use crate::admission_env::{OptionalVars, add_variable};
use crate::kinds::look::Look as _;

/// The cost budget of a policy for each binding and parameter.
pub(super) const BUDGET: u64 = 10_000_000;
/// The longest result of a `messageExpression`, in bytes.
const MESSAGE_MAX: usize = 5 * 1024;

/// A compiled ValidatingAdmissionPolicy.
#[derive(Debug)]
pub struct ValidatingPolicy {
    fails_open: bool,
    conditions: Conditions,
    variables: Variables,
    validations: Vec<Validation>,
    annotations: Vec<(String, Expression)>,
}

#[derive(Debug)]
struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: String,
}

/// The result of evaluating a policy.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The failed validations; empty if the request is admitted.
    pub refusals: Vec<Refusal>,
    /// Audit annotations.
    pub annotations: Vec<(String, String)>,
    /// Errors in audit annotations, which deny the request whatever the binding says.
    pub broken: Vec<String>,
}

/// A failed validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Its index in `validations`.
    pub index: usize,
    /// The message for the client.
    pub message: String,
    /// The reason of the Status, empty for `Invalid`.
    pub reason: String,
}

/// Compiles a policy's variables and returns an environment that declares them. Each may refer to
/// earlier ones.
pub(super) fn variables(spec: &Json, declared: OptionalVars) -> (Variables, Environment) {
    let (mut all, mut environment) = (Vec::new(), declared.environment());
    for one in spec.list("variables") {
        let expression = Expression::new(one.text("expression"), &environment, &[]);
        add_variable(&mut environment, one.text("name"), expression.result());
        all.push((one.text("name").into(), expression));
    }
    (Variables::new(all), environment)
}

impl ValidatingPolicy {
    /// Compiles a policy's `spec`. Compile errors surface at evaluation.
    pub fn new(spec: &Json) -> Self {
        let declared = OptionalVars { params: spec.has("paramKind"), authorizer: true };
        let (variables, environment) = variables(spec, declared);
        let for_messages = environment.clone().without("authorizer");
        let validation = |one: &Json| Validation {
            expression: Expression::new(one.text("expression"), &environment, &[Type::Bool]),
            message: one.text("message").trim().to_owned(),
            message_expression: Some(one.text("messageExpression"))
                .filter(|text| !text.is_empty())
                .map(|text| Expression::new(text, &for_messages, &[Type::Text])),
            reason: one.text("reason").to_owned(),
        };
        let annotation = |one: &Json| {
            let source = one.text("valueExpression");
            let expression = Expression::new(source, &environment, &[Type::Text, Type::Null]);
            (one.text("key").to_owned(), expression)
        };
        Self {
            fails_open: spec.text("failurePolicy") == "Ignore",
            conditions: Conditions::new(spec, declared.params),
            validations: spec.list("validations").iter().map(validation).collect(),
            annotations: spec.list("auditAnnotations").iter().map(annotation).collect(),
            variables,
        }
    }

    /// Evaluates the policy.
    pub fn judge(&self, subject: &Subject<'_>) -> Verdict {
        match self.conditions.hold(subject, self.fails_open) {
            Ok(true) => {}
            Ok(false) => return Verdict::default(),
            Err(why) => return self.failed(&why),
        }
        let Ok(refusals) = self.refusals(subject) else { return self.failed(BUDGET_EXCEEDED) };
        let mut verdict = Verdict { refusals, ..Verdict::default() };
        match self.annotate(subject, &mut verdict) {
            Ok(()) => verdict,
            Err(BudgetExceeded) => self.failed(BUDGET_EXCEEDED),
        }
    }

    /// Applies the failure policy when the policy as a whole cannot be evaluated.
    fn failed(&self, why: &str) -> Verdict {
        let refusal = Refusal { index: 0, message: why.to_owned(), reason: String::new() };
        let refusals = if self.fails_open { Vec::new() } else { vec![refusal] };
        Verdict { refusals, ..Verdict::default() }
    }

    fn refusals(&self, subject: &Subject<'_>) -> Result<Vec<Refusal>, BudgetExceeded> {
        let mut run = Evaluation::new(subject, Some(&self.variables), BUDGET);
        let mut failed = Vec::new();
        for (index, validation) in self.validations.iter().enumerate() {
            match run.evaluate(&validation.expression)? {
                Ok(Value::Bool(true)) => {}
                Err(_) if self.fails_open => {}
                outcome => failed.push((index, validation, outcome.err())),
            }
        }
        // Message expressions re-evaluate variables, within the remaining budget.
        let mut run = Evaluation::new(subject, Some(&self.variables), run.left());
        let mut refusals = Vec::new();
        for (index, validation, error) in failed {
            let (message, reason) = match error {
                Some(error) => (error, String::new()),
                None => (validation.message(&mut run), validation.reason.clone()),
            };
            refusals.push(Refusal { index, message, reason });
        }
        Ok(refusals)
    }

    fn annotate(&self, subject: &Subject<'_>, verdict: &mut Verdict) -> Result<(), BudgetExceeded> {
        let mut run = Evaluation::new(subject, Some(&self.variables), BUDGET);
        for (key, expression) in &self.annotations {
            match run.evaluate(expression)? {
                Ok(Value::Text(text)) if !text.trim().is_empty() => {
                    verdict.annotations.push((key.clone(), text.trim().to_owned()));
                }
                Err(why) if !self.fails_open => verdict.broken.push(why),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Validation {
    /// The failure message: from `messageExpression`, else `message`, else the expression's source.
    fn message(&self, run: &mut Evaluation<'_, '_>) -> String {
        let made = match &self.message_expression {
            None => None,
            Some(expression) => match run.evaluate(expression) {
                Ok(value) => value.ok().and_then(|value| value.as_text().map(str::to_owned)),
                Err(BudgetExceeded) => {
                    return format!("failed messageExpression: {BUDGET_EXCEEDED}");
                }
            },
        };
        let made = made.as_deref().unwrap_or_default().trim();
        if !made.is_empty() && made.len() <= MESSAGE_MAX && !made.contains('\n') {
            return made.to_owned();
        }
        match self.message.as_str() {
            "" => format!("failed expression: {}", self.expression.source.trim()),
            message => message.to_owned(),
        }
    }
}
