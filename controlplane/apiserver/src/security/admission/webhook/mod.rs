//! MutatingAdmissionWebhook and ValidatingAdmissionWebhook: calls the matching webhooks, and
//! applies their patches and failure policies.
//!
//! Stored webhooks are never called for admission configuration objects, or a broken one could not
//! be removed.

mod configuration;
mod review;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kijabi_kinds::kind::Kind;
use kijabi_kinds::policy::Subject;
use kijabi_model::patch::{self, PatchError};
use kijabi_model::schema;
use serde_json::{Value, json};

use super::expressions::{self, CelAuthorizer};
use super::matching::{Form, Question};
use super::{Attributes, Objects, Operation, Plugin};
use crate::backend::outbound::OutboundError;
use crate::base::failures::{self, Failures, Source};
use crate::base::status::ApiError;
use crate::security::admission::passes::Reinvocation;
use crate::security::authz::Authorizer;
pub(super) use configuration::Configurations;
use configuration::Hook;

/// The group of everything that configures admission.
pub(super) const GROUP: &str = "admissionregistration.k8s.io";
const MUTATING: &str = "MutatingAdmissionWebhook";

/// One of the two plugins.
pub(super) struct Webhooks {
    is_mutating: bool,
    configurations: Arc<Configurations>,
    objects: Arc<dyn Objects>,
    authorizer: Authorizer,
    failures: Arc<Failures>,
}

/// Why a request does not pass a webhook.
enum Failure {
    /// The call failed, so the failure policy applies.
    Calling(CallError),
    /// A denial, or an error that the failure policy does not cover.
    Refused(ApiError),
}

#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(
        "could not create admission objects: webhook does not accept known AdmissionReview \
         versions (v1, v1beta1)"
    )]
    NoReviewVersion,
    #[error("could not get REST client: {0}")]
    ClientConfig(String),
    #[error("failed to call webhook: {0}")]
    Request(OutboundError),
    #[error("{0}")]
    InvalidResponse(String),
}

impl CallError {
    /// The cause without any text from the webhook, which may quote the object, such as a Secret.
    fn redacted(&self) -> String {
        match self {
            Self::Request(OutboundError::Body(_)) | Self::InvalidResponse(_) => {
                "it answered with an error, or with no valid AdmissionReview".into()
            }
            Self::Request(cause) => cause.to_string(),
            Self::NoReviewVersion | Self::ClientConfig(_) => self.to_string(),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self::Calling(error)
    }
}

impl Webhooks {
    pub(super) fn new(
        is_mutating: bool,
        configurations: Arc<Configurations>,
        objects: Arc<dyn Objects>,
        authorizer: Authorizer,
        failures: Arc<Failures>,
    ) -> Self {
        Self { is_mutating, configurations, objects, authorizer, failures }
    }

    fn plural(&self) -> &'static str {
        if self.is_mutating {
            "mutatingwebhookconfigurations"
        } else {
            "validatingwebhookconfigurations"
        }
    }

    /// Counts a failed call, and the first answer after it.
    fn count(&self, hook: &Hook, failure: Option<&Failure>) {
        let why = if let Some(Failure::Calling(why)) = failure { Some(why) } else { None };
        if why.is_none() && hook.has_answered.load(Ordering::Relaxed) {
            return;
        }
        hook.has_answered.store(why.is_none(), Ordering::Relaxed);
        self.failures.add(failures::Failure {
            source: Source::Webhook,
            resource: format!("{}.{GROUP}", self.plural()),
            name: hook.configuration.clone(),
            key: hook.name.clone(),
            message: why.map(CallError::redacted).unwrap_or_default(),
            count: why.is_some().into(),
            ..Default::default()
        });
    }

    async fn hooks(&self, attributes: &Attributes<'_>) -> Result<Arc<[Arc<Hook>]>, ApiError> {
        if attributes.kind.group == GROUP {
            return Ok(self.configurations.hooks_of_files());
        }
        if let Some(hooks) = self.configurations.hooks() {
            return Ok(hooks);
        }
        // Admit nothing before the configurations have synced.
        self.objects.list_live(GROUP, self.plural()).await?;
        Ok(self.configurations.hooks().unwrap_or_default())
    }

    /// Whether there is known to be no webhook, as in most clusters.
    fn is_unused(&self) -> bool {
        self.configurations.hooks().is_some_and(|hooks| hooks.is_empty())
    }

    async fn mutate(
        &self,
        attributes: &Attributes<'_>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        let hooks = self.hooks(attributes).await?;
        if hooks.is_empty() {
            return Ok(());
        }
        let question = Question::new(attributes, &*self.objects);
        let cel_authorizer = CelAuthorizer::new(&self.authorizer, attributes.user);
        let passes = &attributes.passes;
        let is_second = passes.is_second();
        passes.remember(MUTATING, |state: &mut Reinvocation| {
            if is_second && state.output.as_ref() != Some(&*object) {
                state.object_changed();
            }
        });
        for (index, hook) in hooks.iter().enumerate() {
            let form = form_for(hook, &question, object, &cel_authorizer).await?;
            let Some(form) = form else { continue };
            let is_due =
                |state: &mut Reinvocation| !is_second || state.to_reinvoke.contains(&hook.id);
            if !passes.remember(MUTATING, is_due) {
                continue;
            }
            let outcome = self.patch(hook, &question, &form, object).await;
            self.count(hook, outcome.as_ref().err());
            let is_changed = matches!(outcome, Ok(true));
            if is_changed {
                passes.ask_again();
            }
            passes.remember(MUTATING, |state: &mut Reinvocation| {
                if is_changed {
                    state.object_changed();
                }
                if hook.needs_reinvocation {
                    state.invoked.insert(hook.id.clone());
                }
            });
            let place = format!("round_{}_index_{index}", u8::from(is_second));
            let mutation = json!({"configuration": hook.configuration, "webhook": hook.name,
                "mutated": is_changed});
            let key = format!("mutation.webhook.admission.k8s.io/{place}");
            attributes.notes.annotate(key, mutation.to_string());
            let annotation_key = format!("failed-open.mutation.webhook.admission.k8s.io/{place}");
            apply_failure_policy(hook, attributes, &annotation_key, outcome.map(|_| ()))?;
        }
        passes.remember(MUTATING, |state: &mut Reinvocation| {
            state.output = (!state.invoked.is_empty()).then(|| object.clone());
        });
        Ok(())
    }

    /// Calls a mutating webhook and applies its patch. Returns whether the object changed.
    async fn patch(
        &self,
        hook: &Hook,
        question: &Question<'_>,
        form: &Form,
        object: &mut Value,
    ) -> Result<bool, Failure> {
        let attributes = question.attributes;
        let patch = self.call(hook, question, form, object).await?;
        if matches!(patch.trim_ascii(), b"" | b"[]" | b"null") {
            return Ok(false);
        }
        let refused = |why: String| Failure::Refused(ApiError::internal(why));
        if object.is_null() {
            return Err(refused(format!(
                "admission webhook {:?} attempted to modify the object, which is not supported for \
                 this operation",
                hook.name
            )));
        }
        let before = question.shown(form, object).await.map_err(Failure::Refused)?.into_owned();
        let kind = question.kind(form);
        let after = patched(kind, attributes.subresource, &before, &patch);
        let after = after.map_err(|error| refused(error.to_string()))?;
        if after == before {
            return Ok(false);
        }
        *object = question.restored(form, after).await.map_err(Failure::Refused)?;
        Ok(true)
    }

    async fn check(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let hooks = self.hooks(attributes).await?;
        if hooks.is_empty() {
            return Ok(());
        }
        let question = Question::new(attributes, &*self.objects);
        let cel_authorizer = CelAuthorizer::new(&self.authorizer, attributes.user);
        let mut wanted = Vec::new();
        for hook in hooks.iter() {
            let form = form_for(hook, &question, object, &cel_authorizer).await?;
            wanted.extend(form.map(|form| (hook, form)));
        }
        let question = &question;
        let calls = wanted.iter().enumerate().map(|(index, (hook, form))| async move {
            let outcome = self.call(hook, question, form, object).await;
            self.count(hook, outcome.as_ref().err());
            let annotation_key =
                format!("failed-open.validating.webhook.admission.k8s.io/round_0_index_{index}");
            apply_failure_policy(hook, attributes, &annotation_key, outcome.map(|_| ()))
        });
        // All calls run to completion, and the first denial is returned.
        let mut calls: FuturesUnordered<_> = calls.collect();
        let mut verdict = Ok(());
        while let Some(one) = calls.next().await {
            verdict = verdict.and(one);
        }
        verdict
    }

    /// Calls a webhook. Returns its patch, which may be empty.
    async fn call(
        &self,
        hook: &Hook,
        question: &Question<'_>,
        form: &Form,
        object: &Value,
    ) -> Result<Vec<u8>, Failure> {
        let attributes = question.attributes;
        if attributes.dry_run && !hook.supports_dry_run {
            let text = format!("admission webhook {:?} does not support dry run", hook.name);
            return Err(Failure::Refused(ApiError::bad_request(text)));
        }
        let version = hook.review_version.ok_or(CallError::NoReviewVersion)?;
        let destination =
            hook.destination.as_ref().map_err(|why| CallError::ClientConfig(why.to_string()))?;
        let uid = uuid::Uuid::new_v4().to_string();
        let old = match attributes.old {
            Some(old) => Some(question.shown(form, old).await.map_err(Failure::Refused)?),
            None => None,
        };
        let object = question.shown(form, object).await.map_err(Failure::Refused)?;
        let kind = question.kind(form);
        let body = review::question(&uid, version, attributes, kind, &object, old.as_deref());
        let call = destination.post(&*self.objects, &body, hook.timeout);
        let reply = attributes.notes.wait(call).await.map_err(CallError::Request)?;
        let bytes = reply.success().map_err(CallError::Request)?;
        let verdict = review::answer(bytes, &uid, version, self.is_mutating);
        let verdict = verdict.map_err(CallError::InvalidResponse)?;
        for (key, value) in verdict.annotations {
            attributes.notes.annotate(format!("{}/{key}", hook.name), value);
        }
        verdict.warnings.into_iter().for_each(|warning| attributes.notes.add(warning));
        if !verdict.is_allowed {
            return Err(Failure::Refused(ApiError::denied_by(&hook.name, &verdict.status)));
        }
        Ok(verdict.patch)
    }
}

/// The version in which a webhook matches the request, if it does.
async fn form_for(
    hook: &Hook,
    question: &Question<'_>,
    object: &Value,
    cel_authorizer: &CelAuthorizer<'_>,
) -> Result<Option<Form>, ApiError> {
    let matching = hook.matching.as_ref().map_err(|error| ApiError::internal(&error.0))?;
    let Some(form) = matching.form(question) else { return Ok(None) };
    let is_wanted = matching.selects(question, object).await?
        && conditions_hold(hook, question, &form, object, cel_authorizer).await?;
    Ok(is_wanted.then_some(form))
}

/// Whether the match conditions of a webhook hold. If they cannot be evaluated, its failure policy decides.
async fn conditions_hold(
    hook: &Hook,
    question: &Question<'_>,
    form: &Form,
    object: &Value,
    cel_authorizer: &CelAuthorizer<'_>,
) -> Result<bool, ApiError> {
    if hook.conditions.is_empty() {
        return Ok(true);
    }
    let attributes = question.attributes;
    let request = expressions::request(attributes, question.kind(form), attributes.kind);
    let old = match attributes.old {
        Some(old) => Some(question.shown(form, old).await?),
        None => None,
    };
    let object = question.shown(form, object).await?;
    let holds = cel_authorizer.evaluate(|authorizer| {
        let subject = Subject {
            object: &object,
            old: old.as_deref().unwrap_or(&Value::Null),
            params: &Value::Null,
            request: &request,
            namespace: &Value::Null,
            authorizer,
            resource: expressions::resource(attributes),
        };
        hook.conditions.hold(&subject, hook.fails_open)
    });
    holds.await.map_err(|why| attributes.forbidden(&why))
}

/// Applies the failure policy. Failing open adds an audit annotation with the key `annotation_key`.
fn apply_failure_policy(
    hook: &Hook,
    attributes: &Attributes<'_>,
    annotation_key: &str,
    outcome: Result<(), Failure>,
) -> Result<(), ApiError> {
    let why = match outcome {
        Ok(()) => return Ok(()),
        Err(Failure::Refused(error)) => return Err(error),
        Err(Failure::Calling(why)) => why,
    };
    let text = format!("failed calling webhook {:?}: {why}", hook.name);
    if !hook.fails_open {
        return Err(ApiError::internal(text));
    }
    tracing::warn!(configuration = %hook.configuration, "webhook failed open: {text}");
    attributes.notes.annotate(annotation_key, &hook.name);
    Ok(())
}

/// Applies a JSON patch and normalizes the result.
pub(super) fn patched(
    kind: &Kind,
    subresource: &str,
    object: &Value,
    body: &[u8],
) -> Result<Value, PatchError> {
    let target = type_of(kind, subresource);
    let decoded = patch::applied(patch::PatchFormat::Json, object, body, target, true)?;
    Ok(pruned(kind, subresource, object, decoded.object))
}

/// The type of the objects that a subresource takes, or the resource itself if it is empty.
pub(super) fn type_of(kind: &Kind, subresource: &str) -> &'static schema::Type {
    let (group, version, name) = kind.object_kind(subresource);
    schema::type_of_kind(group, version, name).unwrap_or_else(schema::custom_object)
}

/// Restores a mutated object's type fields, and prunes a custom resource.
pub(super) fn pruned(kind: &Kind, subresource: &str, before: &Value, mut after: Value) -> Value {
    for field in ["kind", "apiVersion"] {
        after[field] = before[field].clone();
    }
    let is_own = kind.object_kind(subresource).2 == kind.kind;
    if let Some(custom) = kind.custom.as_ref().filter(|_| is_own) {
        custom.prune(&mut after);
    }
    after
}

impl Plugin for Webhooks {
    fn name(&self) -> &'static str {
        if self.is_mutating { MUTATING } else { "ValidatingAdmissionWebhook" }
    }

    fn handles(&self, _operation: Operation) -> bool {
        true
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if self.is_mutating && !self.is_unused() {
            return Box::pin(self.mutate(attributes, object));
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if self.is_mutating || self.is_unused() {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(self.check(attributes, object.unwrap_or(&Value::Null)))
    }
}
