//! MutatingAdmissionPolicy: applies the policies in order, and reinvokes those that ask for it.

use futures::future::BoxFuture;
use kijabi_cel as cel;
use kijabi_kinds::kind::Kind;
use kijabi_kinds::policy::{MutatingPolicy, PolicyPatch};
use kijabi_model::codec;
use kijabi_model::managed::{Rules, merge_fields};
use kijabi_model::patch::PatchError;
use serde_json::Value;

use super::{Activation, Invocation, Source};
use crate::base::status::ApiError;
use crate::security::admission::expressions::CelAuthorizer;
use crate::security::admission::matching::Question;
use crate::security::admission::passes::Reinvocation;
use crate::security::admission::webhook::{patched, pruned, type_of};
use crate::security::admission::{Attributes, Operation, Plugin};

const NAME: &str = "MutatingAdmissionPolicy";

pub(crate) struct Mutating(pub(crate) Source<MutatingPolicy>);

/// Each denial's message, and its reason unless that is the default.
type Failures = Vec<(String, &'static str)>;

impl Mutating {
    async fn mutate(
        &self,
        attributes: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        let Self(source) = self;
        let question = Question::new(attributes, &*source.objects);
        let invocations = source.invocations(&question, object).await?;
        if invocations.is_empty() {
            return Ok(());
        }
        let passes = &attributes.passes;
        passes.remember(NAME, |state: &mut Reinvocation| {
            if passes.is_second() && state.output.as_ref() != Some(&*object) {
                state.object_changed();
            }
        });
        let namespace = source.namespace(attributes).await?;
        let cel_authorizer = CelAuthorizer::new(&source.authorizer, attributes.user);
        let mut failures = Failures::new();
        for invocation in &invocations {
            step(invocation, &question, object, &namespace, &cel_authorizer, &mut failures).await?;
        }
        passes.remember(NAME, |state: &mut Reinvocation| state.output = Some(object.clone()));
        refused(attributes, object, &failures)
    }
}

/// Evaluates one policy if its conditions match and this pass includes it.
async fn step(
    invocation: &Invocation<MutatingPolicy>,
    question: &Question<'_>,
    object: &mut Value,
    namespace: &Value,
    cel_authorizer: &CelAuthorizer<'_>,
    failures: &mut Failures,
) -> Result<(), ApiError> {
    let (form, params) = match &invocation.input {
        Ok(input) => input,
        Err(why) => {
            let what = if invocation.binding.is_some() { "binding" } else { "policy" };
            fail(invocation, &format!("failed to configure {what}: {why}"), "", failures);
            return Ok(());
        }
    };
    let activation = Activation::new(question, form, object, namespace).await?;
    let matches = |authorizer: &dyn cel::Authorizer| {
        invocation.policy.program.matches(&activation.subject(params, authorizer))
    };
    let matches = cel_authorizer.evaluate(matches).await;
    drop(activation);
    match matches {
        Ok(true) => {}
        Ok(false) => return Ok(()),
        Err(why) => {
            fail(invocation, &why, "Invalid", failures);
            return Ok(());
        }
    }
    let passes = &question.attributes.passes;
    let place = |field: &str| params["metadata"][field].as_str().unwrap_or_default();
    let binding = invocation.binding.as_ref().map_or("", |binding| &*binding.name);
    let id =
        format!("{}/{binding}/{}/{}", invocation.policy.name, place("namespace"), place("name"));
    let is_due = |state: &mut Reinvocation| !passes.is_second() || state.to_reinvoke.contains(&id);
    if !passes.remember(NAME, is_due) {
        return Ok(());
    }
    let before = object.clone();
    run(invocation, question, object, namespace, cel_authorizer, failures).await?;
    let is_changed = before != *object;
    if is_changed {
        passes.ask_again();
    }
    passes.remember(NAME, |state: &mut Reinvocation| {
        if is_changed {
            state.object_changed();
        }
        if invocation.policy.needs_reinvocation {
            state.invoked.insert(id);
        }
    });
    Ok(())
}

/// Applies a policy's mutations, each to the result of the previous one.
async fn run(
    invocation: &Invocation<MutatingPolicy>,
    question: &Question<'_>,
    object: &mut Value,
    namespace: &Value,
    cel_authorizer: &CelAuthorizer<'_>,
    failures: &mut Failures,
) -> Result<(), ApiError> {
    let Ok((form, params)) = &invocation.input else { return Ok(()) };
    if object.is_null() {
        return Ok(());
    }
    for index in 0..invocation.policy.program.count() {
        let activation = Activation::new(question, form, object, namespace).await?;
        let change = |authorizer: &dyn cel::Authorizer| {
            invocation.policy.program.evaluate(index, &activation.subject(params, authorizer))
        };
        let change = cel_authorizer.evaluate(change).await;
        let (kind, subresource) = (question.kind(form), question.attributes.subresource);
        let after =
            change.and_then(|change| changed(kind, subresource, &activation.object, change));
        drop(activation);
        match after {
            Ok(Some(after)) => *object = question.restored(form, after).await?,
            Ok(None) => {}
            Err(why) => fail(invocation, &why, "Invalid", failures),
        }
    }
    Ok(())
}

/// The mutated object, or `None` if the patch does not apply.
fn changed(
    kind: &Kind,
    subresource: &str,
    object: &Value,
    change: PolicyPatch,
) -> Result<Option<Value>, String> {
    match change {
        PolicyPatch::Patch(patch) => {
            match patched(kind, subresource, object, patch.to_string().as_bytes()) {
                // A failed `test` operation skips the mutation.
                Err(PatchError::Untrue) => Ok(None),
                after => after.map(Some).map_err(|error| format!("JSON Patch: {error}")),
            }
        }
        PolicyPatch::Apply(fields) => {
            let after = merged(kind, subresource, object, &fields);
            after.map(Some).map_err(|why| format!("error applying patch: {why}"))
        }
    }
}

/// Merges an `ApplyConfiguration` into an object.
fn merged(kind: &Kind, subresource: &str, object: &Value, fields: &Value) -> Result<Value, String> {
    let target = type_of(kind, subresource);
    let rules = match &kind.custom {
        Some(custom) if subresource != "scale" => Rules::Custom(custom.schema()),
        _ => Rules::Known(target),
    };
    let merged = codec::normal(merge_fields(rules, object, fields)?, target)?;
    Ok(pruned(kind, subresource, object, merged.object))
}

/// Records an error unless the `failurePolicy` is `Ignore`.
fn fail(
    invocation: &Invocation<MutatingPolicy>,
    why: &str,
    reason: &'static str,
    failures: &mut Failures,
) {
    if invocation.policy.fails_open {
        return;
    }
    let name = &invocation.policy.name;
    let text = match &invocation.binding {
        Some(binding) => {
            format!("policy '{name}' with binding '{}' denied request: {why}", binding.name)
        }
        None => format!("policy {name:?} denied request: {why}"),
    };
    failures.push((text, reason));
}

/// Fails with the first failure's message, and all failures as causes.
fn refused(
    attributes: &Attributes<'_>,
    object: &Value,
    failures: &Failures,
) -> Result<(), ApiError> {
    let Some((first, reason)) = failures.first() else { return Ok(()) };
    let refused = attributes.refused(object, first).saying(first, reason);
    let with = |error: ApiError, (text, _): &(String, &str)| error.with_cause("", text, "");
    Err(failures.iter().fold(refused, with))
}

impl Plugin for Mutating {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, operation: Operation) -> bool {
        operation != Operation::Delete
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if self.0.is_unused() {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(self.mutate(attributes, object))
    }
}
