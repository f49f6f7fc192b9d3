//! Label and field selectors, as in `?labelSelector=` and `?fieldSelector=`.
//!
//! `!=` and `notin` also match objects that lack the label. The caller decides which fields a kind
//! supports.

mod fields;
mod grammar;
mod labels;

pub use fields::{FieldSelector, FieldTerm};
pub use labels::{LabelSelector, Operator, Requirement};

/// A selector's parse error, with Kubernetes' message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub String);
