//! MutatingAdmissionPolicy: applies the policies in order, and reinvokes those that ask for it.

use futures::future::BoxFuture;
use kijabi_meta::kind::Kind;
use kijabi_meta::managed::{Rules, merge_fields};
use kijabi_meta::patch::PatchError;
use kijabi_meta::policy::{MutatingPolicy, PolicyPatch};
use kijabi_meta::{cel, codec};
use serde_json::Value;

use super::{Scene, Source, Task};
use crate::base::status::ApiError;
use crate::security::admission::expressions::Rights;
use crate::security::admission::matching::Question;
use crate::security::admission::passes::Reinvocation;
use crate::security::admission::webhook::{patched, tidied, type_of};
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
        let tasks = source.tasks(&question, object).await?;
        if tasks.is_empty() {
            return Ok(());
        }
        let passes = &attributes.passes;
        passes.remember(NAME, |memory: &mut Reinvocation| {
            if passes.is_second() && memory.output.as_ref() != Some(&*object) {
                memory.object_changed();
            }
        });
        let namespace = source.namespace(attributes).await?;
        let rights = Rights::new(&source.authorizer, attributes.user);
        let mut failures = Failures::new();
        for task in &tasks {
            step(task, &question, object, &namespace, &rights, &mut failures).await?;
        }
        passes.remember(NAME, |memory: &mut Reinvocation| memory.output = Some(object.clone()));
        refused(attributes, object, &failures)
    }
}

/// Evaluates one policy if its conditions match and this pass includes it.
async fn step(
    task: &Task<MutatingPolicy>,
    question: &Question<'_>,
    object: &mut Value,
    namespace: &Value,
    rights: &Rights<'_>,
    failures: &mut Failures,
) -> Result<(), ApiError> {
    let (form, params) = match &task.work {
        Ok(work) => work,
        Err(why) => {
            let what = if task.binding.is_some() { "binding" } else { "policy" };
            fail(task, &format!("failed to configure {what}: {why}"), "", failures);
            return Ok(());
        }
    };
    let scene = Scene::new(question, form, object, namespace).await?;
    let concerns = |authorizer: &dyn cel::Authorizer| {
        task.policy.program.concerns(&scene.subject(params, authorizer))
    };
    let concerns = rights.settle(concerns).await;
    drop(scene);
    match concerns {
        Ok(true) => {}
        Ok(false) => return Ok(()),
        Err(why) => {
            fail(task, &why, "Invalid", failures);
            return Ok(());
        }
    }
    let passes = &question.attributes.passes;
    let place = |field: &str| params["metadata"][field].as_str().unwrap_or_default();
    let binding = task.binding.as_ref().map_or("", |binding| &*binding.name);
    let id = format!("{}/{binding}/{}/{}", task.policy.name, place("namespace"), place("name"));
    let is_due =
        |memory: &mut Reinvocation| !passes.is_second() || memory.to_reinvoke.contains(&id);
    if !passes.remember(NAME, is_due) {
        return Ok(());
    }
    let before = object.clone();
    run(task, question, object, namespace, rights, failures).await?;
    let is_changed = before != *object;
    if is_changed {
        passes.ask_again();
    }
    passes.remember(NAME, |memory: &mut Reinvocation| {
        if is_changed {
            memory.object_changed();
        }
        if task.policy.is_asked_again {
            memory.invoked.insert(id);
        }
    });
    Ok(())
}

/// Applies a policy's mutations, each to the result of the previous one.
async fn run(
    task: &Task<MutatingPolicy>,
    question: &Question<'_>,
    object: &mut Value,
    namespace: &Value,
    rights: &Rights<'_>,
    failures: &mut Failures,
) -> Result<(), ApiError> {
    let Ok((form, params)) = &task.work else { return Ok(()) };
    if object.is_null() {
        return Ok(());
    }
    for index in 0..task.policy.program.count() {
        let scene = Scene::new(question, form, object, namespace).await?;
        let change = |authorizer: &dyn cel::Authorizer| {
            task.policy.program.change(index, &scene.subject(params, authorizer))
        };
        let change = rights.settle(change).await;
        let (kind, subresource) = (question.kind(form), question.attributes.subresource);
        let after = change.and_then(|change| changed(kind, subresource, &scene.object, change));
        drop(scene);
        match after {
            Ok(Some(after)) => *object = question.restored(form, after).await?,
            Ok(None) => {}
            Err(why) => fail(task, &why, "Invalid", failures),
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
    Ok(tidied(kind, subresource, object, merged.object))
}

/// Records an error unless the `failurePolicy` is `Ignore`.
fn fail(task: &Task<MutatingPolicy>, why: &str, reason: &'static str, failures: &mut Failures) {
    if task.policy.fails_open {
        return;
    }
    let name = &task.policy.name;
    let text = match &task.binding {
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
