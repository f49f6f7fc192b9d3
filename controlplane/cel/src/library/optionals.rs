//! Optional values. `or` and `orValue` short-circuit, so the interpreter evaluates them itself.

use crate::cost::Cost::One;
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::{Outcome, Value};

pub(super) const TABLE: &[Definition] = &[
    ("optional.of", of, &[("(V) optional(V)", One)]),
    ("optional.ofNonZeroValue", of, &[("(V) optional(V)", One)]),
    ("optional.none", none, &[("() optional(V)", One)]),
    ("value", value, &[("optional(V).() V", One)]),
    ("hasValue", has_value, &[("optional(V).() bool", One)]),
    ("or", none, &[("optional(V).(optional(V)) optional(V)", One)]),
    ("orValue", none, &[("optional(V).(V) V", One)]),
    ("optional.unwrap", unwrap, &[("(list(optional(V))) list(V)", One)]),
    ("unwrapOpt", unwrap, &[("list(optional(V)).() list(V)", One)]),
];

fn of<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [value] = args else { return Err(Fault::no_overload()) };
    let is_none = context.function == "optional.ofNonZeroValue" && value.is_zero();
    Ok(Value::optional((!is_none).then(|| value.clone())))
}

#[expect(clippy::unnecessary_wraps, reason = "the form of all functions")]
fn none<'a>(_: &mut Context<'_>, _: &[Value<'a>]) -> Outcome<'a> {
    Ok(Value::Optional(None))
}

fn value<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Optional(Some(value))] => Ok((**value).clone()),
        [Value::Optional(None)] => Err(Fault::new("optional.none() dereference")),
        _ => Err(Fault::no_overload()),
    }
}

fn has_value<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Optional(value)] => Ok(Value::Bool(value.is_some())),
        _ => Err(Fault::no_overload()),
    }
}

fn unwrap<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::List(list)] = args else { return Err(Fault::no_overload()) };
    let mut found = Vec::new();
    for item in list.items(context.meter)? {
        match item {
            Value::Optional(Some(value)) => found.push((*value).clone()),
            Value::Optional(None) => {}
            _ => return Err(Fault::new("value is not optional")),
        }
    }
    Ok(found.into())
}
