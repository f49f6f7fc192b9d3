//! The `authorizer` library. It builds authorization checks, which the caller decides.

use super::operators::owned_string;
use crate::cost::Cost::{Fixed, One, Selector};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::authz::{Question, Stage};
use crate::value::{Outcome, Value};
use kijabi_model::name;

pub(super) const TABLE: &[Definition] = &[
    ("path", path, &[("authorizer.(string) path", One)]),
    ("group", group, &[("authorizer.(string) group", One)]),
    ("serviceAccount", service_account, &[("authorizer.(string, string) authorizer", One)]),
    ("resource", resource, &[("group.(string) resource", One)]),
    ("subresource", set_attribute, &[("resource.(string) resource", One)]),
    ("namespace", set_attribute, &[("resource.(string) resource", One)]),
    ("name", set_attribute, &[("resource.(string) resource", One)]),
    ("fieldSelector", set_attribute, &[("resource.(string) resource", Selector)]),
    ("labelSelector", set_attribute, &[("resource.(string) resource", Selector)]),
    (
        "check",
        check,
        &[
            ("path.(string) decision", Fixed(350_000)),
            ("resource.(string) decision", Fixed(350_000)),
        ],
    ),
    ("allowed", decision_field, &[("decision.() bool", One)]),
    ("reason", decision_field, &[("decision.() string", One)]),
    ("errored", decision_field, &[("decision.() bool", One)]),
    ("error", decision_field, &[("decision.() string", One)]),
];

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

fn set_attribute<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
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

fn decision_field<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Access(access)] = args else { return Err(Fault::no_overload()) };
    let Stage::Decision(decision) = &access.stage else { return Err(Fault::no_overload()) };
    Ok(match context.function {
        "allowed" => Value::Bool(decision.is_allowed),
        "errored" => Value::Bool(!decision.error.is_empty()),
        "reason" => owned_string(&decision.reason),
        _ => owned_string(&decision.error),
    })
}
