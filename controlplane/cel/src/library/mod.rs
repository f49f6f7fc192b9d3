//! CEL's standard functions and Kubernetes' libraries, one file per library.

pub(super) mod access;
mod convert;
mod format_text;
pub(super) mod formats;
mod lists;
mod net;
mod operators;
mod optionals;
mod quantities;
pub(super) mod semver;
mod texts;
pub(super) mod url;

pub(super) use convert::is_conversion;
pub(super) use format_text::{Clause, clauses};
pub(super) use operators::append;

use super::functions::Definition;

/// All function tables. Each function name appears in exactly one.
pub(super) const TABLES: [&[Definition]; 12] = [
    operators::TABLE,
    convert::TABLE,
    texts::TABLE,
    format_text::TABLE,
    lists::TABLE,
    optionals::TABLE,
    net::TABLE,
    url::TABLE,
    quantities::TABLE,
    semver::TABLE,
    formats::TABLE,
    access::TABLE,
];
