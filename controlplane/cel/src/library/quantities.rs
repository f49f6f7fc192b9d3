//! The quantity library, and the comparison functions that it shares with semantic versions.

use std::sync::Arc;

use crate::cost::Cost::{One, Scan};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::{Outcome, Value};
use kijabi_model::quantity::{Format, Quantity};

pub(super) const TABLE: &[Definition] = &[
    ("quantity", quantity, &[("(string) quantity", Scan)]),
    ("isQuantity", is_quantity, &[("(string) bool", Scan)]),
    ("sign", number, &[("(quantity) int", One)]),
    ("asInteger", number, &[("quantity.() int", One)]),
    ("isInteger", number, &[("quantity.() bool", One)]),
    ("asApproximateFloat", number, &[("quantity.() double", One)]),
    ("add", calculate, &[("quantity.(quantity) quantity", One), ("quantity.(int) quantity", One)]),
    ("sub", calculate, &[("quantity.(quantity) quantity", One), ("quantity.(int) quantity", One)]),
    ("isGreaterThan", compare, &[("quantity.(quantity) bool", One), ("semver.(semver) bool", One)]),
    ("isLessThan", compare, &[("quantity.(quantity) bool", One), ("semver.(semver) bool", One)]),
    ("compareTo", compare, &[("quantity.(quantity) int", One), ("semver.(semver) int", One)]),
];

fn quantity<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    match Quantity::parse(text) {
        Ok(quantity) => Ok(Value::Quantity(Arc::new(quantity))),
        Err(why) => Err(Fault::new(why.to_string())),
    }
}

fn is_quantity<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Bool(Quantity::parse(text).is_ok()))
}

fn number<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Quantity(quantity)] = args else { return Err(Fault::no_overload()) };
    Ok(match context.function {
        "sign" => Value::Int(quantity.sign().into()),
        "isInteger" => Value::Bool(quantity.as_integer().is_some()),
        "asApproximateFloat" => Value::Double(quantity.as_float()),
        _ => match quantity.as_integer() {
            Some(number) => Value::Int(number),
            None => return Err(Fault::new("cannot convert value to integer")),
        },
    })
}

fn calculate<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (one, other) = match args {
        [Value::Quantity(one), Value::Quantity(other)] => (**one, **other),
        [Value::Quantity(one), Value::Int(other)] => {
            (**one, Quantity::from_units(*other, Format::Exponent))
        }
        _ => return Err(Fault::no_overload()),
    };
    let result = if context.function == "add" { one.plus(other) } else { one.minus(other) };
    Ok(Value::Quantity(Arc::new(result)))
}

fn compare<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let order = match args {
        [Value::Quantity(one), Value::Quantity(other)] => one.cmp(other),
        [Value::Semver(one), Value::Semver(other)] => one.compare(other),
        _ => return Err(Fault::no_overload()),
    };
    Ok(match context.function {
        "isGreaterThan" => Value::Bool(order.is_gt()),
        "isLessThan" => Value::Bool(order.is_lt()),
        _ => Value::Int(order as i64),
    })
}
