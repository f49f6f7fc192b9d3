//! The `authorizer` library. It builds authorization checks, which the caller decides.

use std::sync::Arc;

use super::super::cost::Cost::{Fixed, One, Selector};
use super::super::functions::{Context, Definition};
use super::super::meter::Fault;
use super::super::value::{Outcome, Value};
use super::operators::made;
use kijabi_model::name;

pub(super) const TABLE: &[Definition] = &[
    ("path", path, &[("authorizer.(string) path", One)]),
    ("group", group, &[("authorizer.(string) group", One)]),
    ("serviceAccount", service_account, &[("authorizer.(string, string) authorizer", One)]),
    ("resource", resource, &[("group.(string) resource", One)]),
    ("subresource", detail, &[("resource.(string) resource", One)]),
    ("namespace", detail, &[("resource.(string) resource", One)]),
    ("name", detail, &[("resource.(string) resource", One)]),
    ("fieldSelector", detail, &[("resource.(string) resource", Selector)]),
    ("labelSelector", detail, &[("resource.(string) resource", Selector)]),
    (
        "check",
        check,
        &[
            ("path.(string) decision", Fixed(350_000)),
            ("resource.(string) decision", Fixed(350_000)),
        ],
    ),
    ("allowed", about, &[("decision.() bool", One)]),
    ("reason", about, &[("decision.() string", One)]),
    ("errored", about, &[("decision.() bool", One)]),
    ("error", about, &[("decision.() string", One)]),
];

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
    authorizer: &'a dyn Authorizer,
    question: Question,
    stage: Stage,
}

#[derive(Clone, Debug, PartialEq)]
enum Stage {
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

    pub(in super::super) fn type_name(&self) -> &'static str {
        match self.stage {
            Stage::Authorizer => "kubernetes.authorization.Authorizer",
            Stage::Path => "kubernetes.authorization.PathCheck",
            Stage::Group => "kubernetes.authorization.GroupCheck",
            Stage::Resource => "kubernetes.authorization.ResourceCheck",
            Stage::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    /// A copy at `stage`, with `change` applied.
    fn with(&self, stage: Stage, change: impl FnOnce(&mut Question)) -> Value<'a> {
        let mut next = Self { stage, ..self.clone() };
        change(&mut next.question);
        Value::Access(Arc::new(next))
    }
}

fn path<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access), Value::Text(path)] = args else { return Err(Fault::no_overload()) };
    if path.trim().is_empty() {
        return Err(Fault::new("path must not be empty"));
    }
    Ok(access.with(Stage::Path, |question| question.path = path.to_string()))
}

fn group<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access), Value::Text(group)] = args else {
        return Err(Fault::no_overload());
    };
    Ok(access.with(Stage::Group, |question| question.group = group.to_string()))
}

fn service_account<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access), Value::Text(namespace), Value::Text(account)] = args else {
        return Err(Fault::no_overload());
    };
    if !name::name_is_subdomain(account, false).is_empty() {
        return Err(Fault::new("Invalid service account name"));
    }
    if !name::name_is_label(namespace, false).is_empty() {
        return Err(Fault::new("Invalid service account namespace"));
    }
    Ok(access.with(Stage::Authorizer, |question| {
        question.service_account = Some((namespace.to_string(), account.to_string()));
    }))
}

fn resource<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access), Value::Text(name)] = args else { return Err(Fault::no_overload()) };
    if name.trim().is_empty() {
        return Err(Fault::new("resource must not be empty"));
    }
    Ok(access.with(Stage::Resource, |question| question.resource = name.to_string()))
}

fn detail<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access), Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    Ok(access.with(Stage::Resource, |question| match context.function {
        "subresource" => question.subresource = text.to_string(),
        "namespace" => question.namespace = text.to_string(),
        "name" => question.name = text.to_string(),
        // Authorization ignores selectors, so these have no effect.
        _ => {}
    }))
}

fn check<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access), Value::Text(verb)] = args else { return Err(Fault::no_overload()) };
    let question = Question { verb: verb.to_string(), ..access.question.clone() };
    let decision = access.authorizer.decide(&question);
    Ok(access.with(Stage::Decision(decision), |_| {}))
}

fn about<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access)] = args else { return Err(Fault::no_overload()) };
    let Stage::Decision(decision) = &access.stage else { return Err(Fault::no_overload()) };
    Ok(match context.function {
        "allowed" => Value::Bool(decision.is_allowed),
        "errored" => Value::Bool(!decision.error.is_empty()),
        "reason" => made(&decision.reason),
        _ => made(&decision.error),
    })
}
