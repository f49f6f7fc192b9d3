//! The current field path and a bounded error list, for walks over an object or schema.
//!
//! A 3 MB object can have a million invalid items with long paths, so excess errors are dropped.

use std::fmt::Write as _;

use kijabi_model::field::FieldError;

/// The most errors that one validation reports.
// Differs from Kubernetes: further errors of the same object are not reported.
const ERRORS_MAX: usize = 1_000;
/// The limit on the total size of their messages.
const ERRORS_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) enum PathSegment<'a> {
    Field(&'a str),
    Key(&'a str),
    Index(usize),
}

/// A path that grows and shrinks with the walk through an object.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldPath(String);

impl FieldPath {
    pub(crate) fn at(path: impl Into<String>) -> Self {
        Self(path.into())
    }

    pub(crate) fn path(&self) -> &str {
        &self.0
    }

    /// Appends a segment. Pass the result to [`FieldPath::truncate`] to remove it.
    pub(crate) fn push(&mut self, step: PathSegment<'_>) -> usize {
        let before = self.0.len();
        match step {
            PathSegment::Field(name) => {
                if before > 0 {
                    self.0.push('.');
                }
                self.0.push_str(name);
            }
            PathSegment::Key(key) => {
                self.0.push('[');
                self.0.push_str(key);
                self.0.push(']');
            }
            PathSegment::Index(index) => {
                write!(self.0, "[{index}]").expect("writing to a String cannot fail");
            }
        }
        before
    }

    pub(crate) fn truncate(&mut self, before: usize) {
        self.0.truncate(before);
    }

    /// The path of a child field; `name` may be dotted.
    pub(crate) fn field(&self, name: &str) -> String {
        if self.0.is_empty() { name.into() } else { format!("{}.{name}", self.0) }
    }
}

/// Deduplicated errors, in the order found.
#[derive(Debug, Default)]
pub(crate) struct Errors {
    found: Vec<FieldError>,
    bytes: usize,
}

impl Errors {
    pub(crate) fn add(&mut self, error: FieldError) {
        let is_full = self.found.len() >= ERRORS_MAX || self.bytes >= ERRORS_BYTES_MAX;
        if is_full || self.found.contains(&error) {
            return;
        }
        self.bytes += error.field.len() + error.message.len();
        self.found.push(error);
    }

    pub(crate) fn extend(&mut self, errors: impl IntoIterator<Item = FieldError>) {
        errors.into_iter().for_each(|error| self.add(error));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn into_vec(self) -> Vec<FieldError> {
        self.found
    }
}
