//! CEL's standard functions and Kubernetes' libraries, one file per library.

mod authz;
mod convert;
mod formats;
mod lists;
mod net;
mod operators;
mod optionals;
mod quantities;
mod semver;
mod string_format;
mod strings;
mod url;

use std::collections::HashMap;
use std::sync::LazyLock;

pub(super) use convert::is_conversion;
pub(super) use operators::{INSERT, append};
pub(super) use string_format::{Clause, clauses};

use super::functions::{Definition, Function, overload};

/// All function tables. Each function name appears in exactly one.
const TABLES: [&[Definition]; 12] = [
    operators::TABLE,
    convert::TABLE,
    strings::TABLE,
    string_format::TABLE,
    lists::TABLE,
    optionals::TABLE,
    net::TABLE,
    url::TABLE,
    quantities::TABLE,
    semver::TABLE,
    formats::TABLE,
    authz::TABLE,
];

static REGISTRY: LazyLock<HashMap<&'static str, Function>> = LazyLock::new(|| {
    let all = TABLES.iter().flat_map(|table| table.iter());
    all.map(|(name, run, overloads)| {
        let overloads = overloads.iter().map(|(text, cost)| overload(text, *cost)).collect();
        (*name, Function { run: *run, overloads })
    })
    .collect()
});

pub(super) fn find(name: &str) -> Option<(&'static str, &'static Function)> {
    REGISTRY.get_key_value(name).map(|(name, function)| (*name, function))
}
