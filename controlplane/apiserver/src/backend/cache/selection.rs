//! The namespace, label selector and field selector of a list or watch.

use kijabi_model::selector::{FieldSelector, FieldTerm, LabelSelector};

use super::Entry;
use super::node_index::NODE_NAME;

/// A namespace and two selectors.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// The namespace, empty for all.
    pub(crate) namespace: String,
    /// The label selector.
    pub(crate) labels: LabelSelector,
    /// The field selector.
    pub(crate) fields: FieldSelector,
}

impl Selection {
    /// Everything in a namespace, or in all.
    pub(crate) fn all_in(namespace: &str) -> Self {
        Self { namespace: namespace.into(), ..Self::default() }
    }

    /// One object.
    pub(crate) fn named(namespace: &str, name: &str) -> Self {
        let term = FieldTerm { field: "metadata.name".into(), value: name.into(), negated: false };
        Self { fields: FieldSelector { terms: vec![term] }, ..Self::all_in(namespace) }
    }

    /// The objects of a node.
    pub(crate) fn on_node(namespace: &str, node: &str) -> Self {
        let term = FieldTerm { field: NODE_NAME.into(), value: node.into(), negated: false };
        Self { fields: FieldSelector { terms: vec![term] }, ..Self::all_in(namespace) }
    }

    /// Whether the object is selected.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        (self.namespace.is_empty() || entry.namespace() == self.namespace)
            && self.labels.matches(|key| entry.label(key))
            && self.fields.matches(|field| entry.field(field))
    }

    /// Whether both selectors are empty.
    pub(crate) fn is_unfiltered(&self) -> bool {
        self.labels.is_everything() && self.fields.is_empty()
    }

    /// The name that the field selector requires, if any.
    pub(crate) fn name(&self) -> Option<&str> {
        self.fields.required_value("metadata.name")
    }
}
