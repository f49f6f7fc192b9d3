//! Selects the admission policies, bindings and parameters to evaluate for a request.
//!
//! A policy needs a binding to take effect. Stored policies never apply to their own API group, or
//! a broken one could not be removed.

mod mutating;
mod params;
mod validating;
mod view;

use std::borrow::Cow;
use std::sync::Arc;

use kijabi_cel as cel;
use kijabi_kinds::kind::KindRef;
use kijabi_kinds::policy::Subject;
use serde_json::Value;

use super::expressions::{request, resource};
use super::matching::{Form, Question, namespace_named};
use super::webhook::GROUP;
use super::{Attributes, Objects};
use crate::base::status::ApiError;
use crate::security::authz::Authorizer;
pub(crate) use mutating::Mutating;
pub(crate) use params::ParamAuthorization;
pub(crate) use validating::Validating;
pub(crate) use view::{Binding, CompiledSet, FromFiles, Policy};

/// The policies of one kind with their bindings.
pub(crate) struct Source<P> {
    /// The resources of the policies and of the bindings.
    pub(crate) plurals: [&'static str; 2],
    pub(crate) policies: Arc<CompiledSet<Policy<P>>>,
    pub(crate) bindings: Arc<CompiledSet<Binding>>,
    pub(crate) files: Arc<FromFiles<P>>,
    pub(crate) objects: Arc<dyn Objects>,
    pub(crate) authorizer: Authorizer,
}

/// One evaluation of a policy.
struct Invocation<P> {
    policy: Arc<Policy<P>>,
    /// `None` if the policy itself is misconfigured.
    binding: Option<Arc<Binding>>,
    /// The matched version and the parameters, or the configuration error.
    input: Result<(Form, Value), String>,
}

impl<P> Source<P> {
    /// Whether there is known to be no binding, as in most clusters.
    fn is_unused(&self) -> bool {
        self.bindings.all().is_some_and(|bindings| bindings.is_empty()) && self.files.is_empty()
    }

    /// All policies and bindings. Waits for their caches to sync.
    async fn all(&self) -> Result<view::Bound<P>, ApiError> {
        if self.policies.all().is_none() {
            self.objects.list_live(GROUP, self.plurals[0]).await?;
        }
        if self.bindings.all().is_none() {
            self.objects.list_live(GROUP, self.plurals[1]).await?;
        }
        let policies = self.policies.all().unwrap_or_else(|| Arc::new([]));
        Ok((policies, self.bindings.all().unwrap_or_else(|| Arc::new([]))))
    }

    /// The evaluations that a request needs.
    async fn invocations(
        &self,
        question: &Question<'_>,
        object: &Value,
    ) -> Result<Vec<Invocation<P>>, ApiError> {
        let mut invocations = self.invocations_of(self.files.all(), question, object).await?;
        // Only a policy from a file may guard the admission objects: it can be repaired without the API.
        if question.attributes.kind.group != GROUP {
            invocations.extend(self.invocations_of(self.all().await?, question, object).await?);
        }
        Ok(invocations)
    }

    async fn invocations_of(
        &self,
        (policies, bindings): view::Bound<P>,
        question: &Question<'_>,
        object: &Value,
    ) -> Result<Vec<Invocation<P>>, ApiError> {
        let mut invocations = Vec::new();
        for policy in policies.iter() {
            let bindings = bindings_of(&bindings, &policy.name);
            if bindings.is_empty() {
                continue;
            }
            let (form, kind) = match self.match_policy(policy, question, object).await? {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(why) => {
                    invocations.push(Invocation {
                        policy: policy.clone(),
                        binding: None,
                        input: Err(why),
                    });
                    continue;
                }
            };
            for binding in &bindings {
                let invocation = |input| {
                    let (policy, binding) = (policy.clone(), Some(binding.clone()));
                    Invocation { policy, binding, input }
                };
                match self.params(kind.as_ref(), binding, question, object).await? {
                    Ok(all) => {
                        invocations.extend(
                            all.into_iter().map(|params| invocation(Ok((form.clone(), params)))),
                        );
                    }
                    Err(why) => invocations.push(invocation(Err(why))),
                }
            }
        }
        Ok(invocations)
    }

    /// The matched version and the `paramKind`, if the policy matches. The inner error means a
    /// misconfigured policy.
    async fn match_policy(
        &self,
        policy: &Policy<P>,
        question: &Question<'_>,
        object: &Value,
    ) -> Result<Result<Option<(Form, Option<KindRef>)>, String>, ApiError> {
        let match_resources = match &policy.match_resources {
            Ok(match_resources) => match_resources,
            Err(why) => return Ok(Err(why.0.clone())),
        };
        let Some(form) = match_resources.form(question, object).await? else { return Ok(Ok(None)) };
        let Some(wanted) = &policy.params else { return Ok(Ok(Some((form, None)))) };
        let kind = params::kind(&*self.objects, wanted);
        Ok(kind.map(|kind| Some((form, Some(kind)))).ok_or_else(|| {
            let (group, version, kind) = (&wanted.group, &wanted.version, &wanted.kind);
            format!(
                "failed to find resource referenced by paramKind: '{group}/{version}, Kind={kind}'"
            )
        }))
    }

    /// The parameters to evaluate with; empty if the binding does not match. The inner error means
    /// a misconfigured binding.
    async fn params(
        &self,
        kind: Option<&KindRef>,
        binding: &Binding,
        question: &Question<'_>,
        object: &Value,
    ) -> Result<Result<Vec<Value>, String>, ApiError> {
        match &binding.match_resources {
            Ok(None) => {}
            Ok(Some(match_resources)) => {
                if match_resources.form(question, object).await?.is_none() {
                    return Ok(Ok(Vec::new()));
                }
            }
            Err(why) => return Ok(Err(why.0.clone())),
        }
        Ok(match kind {
            Some(kind) if !binding.params.is_null() => {
                let namespace = question.attributes.effective_namespace();
                params::find(&*self.objects, kind, &binding.params, namespace).await
            }
            _ => Ok(vec![Value::Null]),
        })
    }

    /// The `namespaceObject` variable, which is null for cluster-scoped objects.
    async fn namespace(&self, attributes: &Attributes<'_>) -> Result<Value, ApiError> {
        if attributes.namespace.is_empty() || attributes.is_object("", "namespaces") {
            return Ok(Value::Null);
        }
        let found = namespace_named(&*self.objects, attributes.namespace).await?;
        let mut namespace = Arc::unwrap_or_clone(found);
        if let Some(metadata) = namespace["metadata"].as_object_mut() {
            metadata.remove("managedFields");
            metadata.remove("ownerReferences");
        }
        Ok(namespace)
    }
}

fn bindings_of(all: &[Arc<Binding>], policy: &str) -> Vec<Arc<Binding>> {
    all.iter().filter(|one| one.policy == policy).cloned().collect()
}

/// The CEL inputs of one evaluation.
struct Activation<'a> {
    request: Value,
    resource: cel::Question,
    object: Cow<'a, Value>,
    old: Option<Cow<'a, Value>>,
    namespace: &'a Value,
}

impl<'a> Activation<'a> {
    async fn new(
        question: &'a Question<'_>,
        form: &Form,
        object: &'a Value,
        namespace: &'a Value,
    ) -> Result<Self, ApiError> {
        let attributes = question.attributes;
        let kind = question.kind(form);
        let old = match attributes.old {
            Some(old) => Some(question.shown(form, old).await?),
            None => None,
        };
        Ok(Self {
            request: request(attributes, kind, kind),
            resource: resource(attributes),
            object: question.shown(form, object).await?,
            old,
            namespace,
        })
    }

    fn subject<'s>(
        &'s self,
        params: &'s Value,
        authorizer: &'s dyn cel::Authorizer,
    ) -> Subject<'s> {
        Subject {
            object: &self.object,
            old: self.old.as_deref().unwrap_or(&Value::Null),
            params,
            request: &self.request,
            namespace: self.namespace,
            authorizer,
            resource: self.resource.clone(),
        }
    }
}
