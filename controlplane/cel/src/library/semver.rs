//! Kubernetes' semver library.

use std::sync::Arc;

use crate::cost::Cost::{One, Scan};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::semver::Version;
use crate::value::{Outcome, Value};

pub(super) const TABLE: &[Definition] = &[
    ("semver", semver, &[("(string) semver", Scan), ("(string, bool) semver", Scan)]),
    ("isSemver", semver, &[("(string) bool", Scan), ("(string, bool) bool", Scan)]),
    ("major", number, &[("semver.() int", One)]),
    ("minor", number, &[("semver.() int", One)]),
    ("patch", number, &[("semver.() int", One)]),
];

fn semver<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let version = match args {
        [Value::Text(text)] | [Value::Text(text), Value::Bool(false)] => Version::parse(text),
        [Value::Text(text), Value::Bool(true)] => Version::parse_tolerant(text),
        _ => return Err(Fault::no_overload()),
    };
    if context.function == "isSemver" {
        return Ok(Value::Bool(version.is_ok()));
    }
    version.map(|version| Value::Semver(Arc::new(version))).map_err(Fault::new)
}

fn number<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Semver(version)] = args else { return Err(Fault::no_overload()) };
    let [major, minor, patch] = version.numbers;
    Ok(Value::Int(match context.function {
        "major" => major as i64,
        "minor" => minor as i64,
        _ => patch as i64,
    }))
}
