//! Operators on numbers, strings, timestamps and collections. Integer overflow is an error.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::cost::Cost::{Choice, Compare, Index, JoinLists, JoinTexts, Logic, One, Search};
use crate::functions::{Context, Definition};
use crate::meter::{Fault, Meter};
use crate::value::collection::List;
use crate::value::{Outcome, Text, Value};

/// The internal function that inserts an entry, or a whole map, into a map.
pub(crate) const INSERT: &str = "cel.@mapInsert";

pub(super) const TABLE: &[Definition] = &[
    // These short-circuit, so the interpreter evaluates them itself.
    ("_?_:_", never, &[("(bool, A, A) A", Choice)]),
    ("_&&_", never, &[("(bool, bool) bool", Logic)]),
    ("_||_", never, &[("(bool, bool) bool", Logic)]),
    ("@not_strictly_false", never, &[("(bool) bool", One)]),
    (
        "_[_]",
        never,
        &[
            ("(list(A), int) A", Index),
            ("(map(A, B), A) B", Index),
            ("(optional(list(A)), int) optional(A)", One),
            ("(optional(map(A, B)), A) optional(B)", One),
        ],
    ),
    (
        "_[?_]",
        never,
        &[
            ("(list(A), int) optional(A)", One),
            ("(optional(list(A)), int) optional(A)", One),
            ("(map(A, B), A) optional(B)", One),
            ("(optional(map(A, B)), A) optional(B)", One),
        ],
    ),
    ("!_", not, &[("(bool) bool", One)]),
    ("_==_", equal, &[("(A, A) bool", Compare)]),
    ("_!=_", equal, &[("(A, A) bool", Compare)]),
    (
        "_+_",
        add,
        &[
            ("(bytes, bytes) bytes", JoinTexts),
            ("(double, double) double", One),
            ("(duration, duration) duration", One),
            ("(duration, timestamp) timestamp", One),
            ("(timestamp, duration) timestamp", One),
            ("(int, int) int", One),
            ("(list(A), list(A)) list(A)", JoinLists),
            ("(string, string) string", JoinTexts),
            ("(uint, uint) uint", One),
        ],
    ),
    (
        "_-_",
        subtract,
        &[
            ("(double, double) double", One),
            ("(duration, duration) duration", One),
            ("(int, int) int", One),
            ("(timestamp, duration) timestamp", One),
            ("(timestamp, timestamp) duration", One),
            ("(uint, uint) uint", One),
        ],
    ),
    ("_*_", arithmetic, NUMBERS),
    ("_/_", arithmetic, NUMBERS),
    ("_%_", arithmetic, &[("(int, int) int", One), ("(uint, uint) uint", One)]),
    ("-_", negate, &[("(double) double", One), ("(int) int", One)]),
    ("_<_", order, ORDERED),
    ("_<=_", order, ORDERED),
    ("_>_", order, ORDERED),
    ("_>=_", order, ORDERED),
    ("@in", contains, &[("(A, list(A)) bool", Search), ("(A, map(A, B)) bool", One)]),
    (
        "size",
        size,
        &[
            ("(bytes) int", One),
            ("bytes.() int", One),
            ("(list(A)) int", One),
            ("list(A).() int", One),
            ("(map(A, B)) int", One),
            ("map(A, B).() int", One),
            ("(string) int", One),
            ("string.() int", One),
        ],
    ),
    (
        INSERT,
        insert,
        &[("(map(K, V), K, V) map(K, V)", One), ("(map(K, V), map(K, V)) map(K, V)", One)],
    ),
];

type Overloads = &'static [(&'static str, crate::cost::Cost)];

const NUMBERS: Overloads =
    &[("(double, double) double", One), ("(int, int) int", One), ("(uint, uint) uint", One)];

const ORDERED: Overloads = &[
    ("(bool, bool) bool", One),
    ("(int, int) bool", One),
    ("(int, double) bool", One),
    ("(int, uint) bool", One),
    ("(uint, uint) bool", One),
    ("(uint, double) bool", One),
    ("(uint, int) bool", One),
    ("(double, double) bool", One),
    ("(double, int) bool", One),
    ("(double, uint) bool", One),
    ("(string, string) bool", Compare),
    ("(bytes, bytes) bool", Compare),
    ("(timestamp, timestamp) bool", One),
    ("(duration, duration) bool", One),
];

fn never<'a>(_: &mut Context<'_>, _: &[Value<'a>]) -> Outcome<'a> {
    Err(Fault::no_overload())
}

fn not<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Bool(value)] => Ok(Value::Bool(!value)),
        _ => Err(Fault::no_overload()),
    }
}

fn equal<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [one, other] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Bool(one.equals(other, context.meter)? == (context.function == "_==_")))
}

fn order<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [one, other] = args else { return Err(Fault::no_overload()) };
    let order = one.compare(other)?;
    Ok(Value::Bool(match context.function {
        "_<_" => order.is_lt(),
        "_<=_" => order.is_le(),
        "_>_" => order.is_gt(),
        _ => order.is_ge(),
    }))
}

fn or_overflow<'a>(result: Option<Value<'a>>, what: &'static str) -> Outcome<'a> {
    result.ok_or_else(|| Fault::new(what))
}

const INT: &str = "integer overflow";
const UINT: &str = "unsigned integer overflow";

/// `+`, for exactly the overloads in [`TABLE`].
fn add<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [one, other] = args else { return Err(Fault::no_overload()) };
    match (one, other) {
        (Value::Int(one), Value::Int(other)) => {
            or_overflow(one.checked_add(*other).map(Value::Int), INT)
        }
        (Value::Uint(one), Value::Uint(other)) => {
            or_overflow(one.checked_add(*other).map(Value::Uint), UINT)
        }
        (Value::Double(one), Value::Double(other)) => Ok(Value::Double(one + other)),
        (Value::Duration(one), Value::Duration(other)) => {
            or_overflow(one.checked_add(*other).map(Value::Duration), INT)
        }
        (Value::Timestamp(at), Value::Duration(nanos))
        | (Value::Duration(nanos), Value::Timestamp(at)) => {
            at.plus((*nanos).into()).map(Value::Timestamp)
        }
        (Value::Text(one), Value::Text(other)) => {
            context.meter.work(one.len() + other.len())?;
            Ok(format!("{}{}", &**one, &**other).into())
        }
        (Value::Bytes(one), Value::Bytes(other)) => {
            context.meter.work(one.len() + other.len())?;
            Ok(Value::Bytes([&**one, &**other].concat().into()))
        }
        (Value::List(one), Value::List(_)) => append(one.clone(), other, context.meter),
        _ => Err(Fault::no_overload()),
    }
}

/// Concatenates two lists, in place if the first is not shared.
pub(crate) fn append<'a>(list: List<'a>, other: &Value<'a>, meter: &mut Meter) -> Outcome<'a> {
    match other {
        Value::List(other) => list.joined(other, meter).map(Value::List),
        _ => Err(Fault::no_overload()),
    }
}

fn subtract<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [one, other] = args else { return Err(Fault::no_overload()) };
    match (one, other) {
        (Value::Int(one), Value::Int(other)) => {
            or_overflow(one.checked_sub(*other).map(Value::Int), INT)
        }
        (Value::Uint(one), Value::Uint(other)) => {
            or_overflow(one.checked_sub(*other).map(Value::Uint), UINT)
        }
        (Value::Double(one), Value::Double(other)) => Ok(Value::Double(one - other)),
        (Value::Duration(one), Value::Duration(other)) => {
            or_overflow(one.checked_sub(*other).map(Value::Duration), INT)
        }
        (Value::Timestamp(at), Value::Duration(nanos)) => {
            at.plus(-i128::from(*nanos)).map(Value::Timestamp)
        }
        (Value::Timestamp(one), Value::Timestamp(other)) => one.since(*other).map(Value::Duration),
        _ => Err(Fault::no_overload()),
    }
}

fn arithmetic<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [one, other] = args else { return Err(Fault::no_overload()) };
    let by_zero = match context.function {
        "_/_" => "division by zero",
        _ => "modulus by zero",
    };
    match (one, other) {
        (Value::Double(one), Value::Double(other)) => Ok(Value::Double(match context.function {
            "_*_" => one * other,
            _ => one / other,
        })),
        (Value::Int(_), Value::Int(0)) | (Value::Uint(_), Value::Uint(0))
            if context.function != "_*_" =>
        {
            Err(Fault::new(by_zero))
        }
        (Value::Int(one), Value::Int(other)) => {
            let result = match context.function {
                "_*_" => one.checked_mul(*other),
                "_/_" => one.checked_div(*other),
                _ => one.checked_rem(*other),
            };
            or_overflow(result.map(Value::Int), INT)
        }
        (Value::Uint(one), Value::Uint(other)) => {
            let result = match context.function {
                "_*_" => one.checked_mul(*other),
                "_/_" => one.checked_div(*other),
                _ => one.checked_rem(*other),
            };
            or_overflow(result.map(Value::Uint), UINT)
        }
        _ => Err(Fault::no_overload()),
    }
}

fn negate<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Int(value)] => or_overflow(value.checked_neg().map(Value::Int), INT),
        [Value::Double(value)] => Ok(Value::Double(-value)),
        [Value::Duration(value)] => or_overflow(value.checked_neg().map(Value::Duration), INT),
        _ => Err(Fault::no_overload()),
    }
}

fn contains<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [value, Value::List(list)] => list.contains(value, context.meter).map(Value::Bool),
        [key, Value::Map(map)] => map.contains(key).map(Value::Bool),
        _ => Err(Fault::no_overload()),
    }
}

fn size<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [value @ (Value::Text(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_))] => {
            Ok(Value::Int(value.size() as i64))
        }
        _ => Err(Fault::no_overload()),
    }
}

fn insert<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Map(map), key, value] => {
            map.clone().with(key, value.clone(), context.meter).map(Value::Map)
        }
        [Value::Map(map), Value::Map(more)] => {
            let mut map = map.clone();
            for key in more.keys() {
                let value = more.find(&key).transpose()?.unwrap_or(Value::Null);
                map = map.with(&key, value, context.meter)?;
            }
            Ok(Value::Map(map))
        }
        _ => Err(Fault::no_overload()),
    }
}

/// An owned string value.
pub(super) fn owned_string<'a>(text: &str) -> Value<'a> {
    Value::Text(Text::Made(Arc::from(text)))
}

/// Whether `order` favours the first value: less for a minimum, greater for a maximum.
pub(super) fn is_before(order: Ordering, function: &str) -> bool {
    if function == "min" { order.is_lt() } else { order.is_gt() }
}
