//! The values of the `authorizer` library, and the trait through which the caller authorizes.

use std::sync::Arc;

use super::Value;

/// Decides authorization checks.
pub trait Authorizer: std::fmt::Debug + Sync {
    /// Authorizes one request.
    fn decide(&self, question: &Question) -> Decision;
}

/// The attributes of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Question {
    /// The namespace and name of a service account to check instead of the requesting user.
    pub service_account: Option<(String, String)>,
    /// The verb.
    pub verb: String,
    /// The path of a non-resource request, or empty.
    pub path: String,
    /// The API group.
    pub group: String,
    /// The resource in paths, such as `pods`.
    pub resource: String,
    /// The subresource, or empty.
    pub subresource: String,
    /// The namespace, or empty.
    pub namespace: String,
    /// The name, or empty.
    pub name: String,
}

/// The result of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request is allowed.
    pub is_allowed: bool,
    /// The authorizer's reason.
    pub reason: String,
    /// The authorizer's error, or empty.
    pub error: String,
}

/// An authorization check under construction.
#[derive(Clone, Debug)]
pub struct Access<'a> {
    pub(crate) authorizer: &'a dyn Authorizer,
    pub(crate) question: Question,
    pub(crate) stage: Stage,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Stage {
    Authorizer,
    Path,
    Group,
    Resource,
    Decision(Decision),
}

impl<'a> Access<'a> {
    /// The value of the variable `authorizer`.
    pub fn authorizer(authorizer: &'a dyn Authorizer) -> Value<'a> {
        let question = Question::default();
        Value::Access(Arc::new(Self { authorizer, question, stage: Stage::Authorizer }))
    }

    /// The value of `authorizer.requestResource`.
    pub fn resource(authorizer: &'a dyn Authorizer, question: Question) -> Value<'a> {
        Value::Access(Arc::new(Self { authorizer, question, stage: Stage::Resource }))
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.stage {
            Stage::Authorizer => "kubernetes.authorization.Authorizer",
            Stage::Path => "kubernetes.authorization.PathCheck",
            Stage::Group => "kubernetes.authorization.GroupCheck",
            Stage::Resource => "kubernetes.authorization.ResourceCheck",
            Stage::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    /// A copy at `stage`, with `change` applied.
    pub(crate) fn with(&self, stage: Stage, change: impl FnOnce(&mut Question)) -> Value<'a> {
        let mut next = Self { stage, ..self.clone() };
        change(&mut next.question);
        Value::Access(Arc::new(next))
    }
}
