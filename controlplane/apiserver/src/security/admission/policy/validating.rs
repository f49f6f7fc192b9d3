//! ValidatingAdmissionPolicy: turns the policies' results into denials, warnings and audit
//! annotations. All policies are evaluated, and the first denial is returned.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use kijabi_kinds::policy::{Refusal, ValidatingPolicy, Verdict};
use serde_json::{Value, json};

use super::{Activation, Binding, Policy, Source};
use crate::base::status::ApiError;
use crate::security::admission::expressions::CelAuthorizer;
use crate::security::admission::matching::Question;
use crate::security::admission::{Attributes, Operation, Plugin};

/// Validation failures that are audited per request.
const FAILURES_MAX: usize = 50;
/// Bytes of an audit annotation.
const ANNOTATION_MAX: usize = 10 * 1024;

pub(crate) struct Validating(pub(crate) Source<ValidatingPolicy>);

/// The combined results of all policies.
#[derive(Default)]
struct Report {
    /// The message and reason of the first denial.
    denied: Option<(String, String)>,
    /// For the audit log.
    failures: Vec<Value>,
    annotations: BTreeMap<String, Vec<String>>,
}

impl Report {
    fn deny(&mut self, policy: &str, binding: Option<&Binding>, why: &str, reason: &str) {
        let binding = binding.map(|one| format!(" with binding '{}'", one.name));
        let binding = binding.unwrap_or_default();
        let text = format!("ValidatingAdmissionPolicy '{policy}'{binding} denied request: {why}");
        self.denied.get_or_insert_with(|| (text, reason.to_owned()));
    }

    /// A policy or binding that cannot be applied as it is.
    fn misconfigured(
        &mut self,
        policy: &Policy<ValidatingPolicy>,
        binding: Option<&Binding>,
        why: &str,
    ) {
        if !policy.fails_open {
            let what = if binding.is_some() { "binding" } else { "policy" };
            self.deny(&policy.name, binding, &format!("failed to configure {what}: {why}"), "");
        }
    }

    fn add(
        &mut self,
        attributes: &Attributes<'_>,
        policy: &str,
        binding: &Binding,
        verdict: Verdict,
    ) {
        let name = &binding.name;
        for Refusal { index, message, reason } in &verdict.refusals {
            for action in &binding.actions {
                match action.as_str() {
                    "Deny" => self.deny(policy, Some(binding), message, reason),
                    "Warn" => attributes.notes.add(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding \
                         '{name}': {message}"
                    )),
                    _ => self.failures.push(json!({"message": message, "policy": policy,
                        "binding": name, "expressionIndex": index,
                        "validationActions": binding.actions})),
                }
            }
        }
        for why in &verdict.broken {
            self.deny(policy, Some(binding), why, "");
        }
        for (key, mut value) in verdict.annotations {
            let is_whole = |end: &usize| value.is_char_boundary(*end);
            let end = (0..=ANNOTATION_MAX).rev().find(is_whole).unwrap_or_default();
            value.truncate(end);
            let values = self.annotations.entry(format!("{policy}/{key}")).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
    }

    fn finish(mut self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        for (key, values) in self.annotations {
            attributes.notes.annotate(key, values.join(", "));
        }
        self.failures.truncate(FAILURES_MAX);
        if !self.failures.is_empty() {
            let key = "validation.policy.admission.k8s.io/validation_failure";
            attributes.notes.annotate(key, Value::from(self.failures).to_string());
        }
        let Some((text, reason)) = self.denied else { return Ok(()) };
        let reason = if reason.is_empty() { "Invalid" } else { &reason };
        Err(attributes.refused(object, &text).with_reason(reason).with_cause("", &text, ""))
    }
}

impl Validating {
    async fn check(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let Self(source) = self;
        let question = Question::new(attributes, &*source.objects);
        let invocations = source.invocations(&question, object).await?;
        if invocations.is_empty() {
            return Ok(());
        }
        let namespace = source.namespace(attributes).await?;
        let cel_authorizer = CelAuthorizer::new(&source.authorizer, attributes.user);
        let mut report = Report::default();
        for invocation in invocations {
            let (policy, binding) = (&*invocation.policy, invocation.binding.as_deref());
            let (form, params) = match invocation.input {
                Ok(input) => input,
                Err(why) => {
                    report.misconfigured(policy, binding, &why);
                    continue;
                }
            };
            let activation = Activation::new(&question, &form, object, &namespace).await?;
            let judge = |authorizer: &dyn kijabi_cel::Authorizer| {
                policy.program.judge(&activation.subject(&params, authorizer))
            };
            let verdict = cel_authorizer.evaluate(judge).await;
            if let Some(binding) = binding {
                report.add(attributes, &policy.name, binding, verdict);
            }
        }
        report.finish(attributes, object)
    }
}

impl Plugin for Validating {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionPolicy"
    }

    fn handles(&self, _operation: Operation) -> bool {
        true
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if self.0.is_unused() {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(self.check(attributes, object.unwrap_or(&Value::Null)))
    }
}
