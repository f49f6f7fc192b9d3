//! The objects of a cache by `spec.nodeName`.
//!
//! Every node lists its own pods, and the node authorizer reads them for each token, Secret and
//! ConfigMap. Neither may cost a scan of all pods.

use std::collections::{BTreeMap, BTreeSet};

use super::{Entry, Selection};

pub(super) const NODE_NAME: &str = "spec.nodeName";

/// Object keys by node. Objects without a node are left out.
#[derive(Debug, Default)]
pub(super) struct NodeIndex(BTreeMap<Box<str>, BTreeSet<Box<str>>>);

impl NodeIndex {
    /// Records a change of one object.
    pub(super) fn update(&mut self, before: Option<&Entry>, now: Option<&Entry>) {
        let [before, now] = [before, now].map(|entry| {
            entry
                .map(|entry| (entry.field(NODE_NAME), &entry.place))
                .filter(|(node, _)| !node.is_empty())
        });
        if before == now {
            return;
        }
        if let Some((node, place)) = before
            && let Some(places) = self.0.get_mut(node)
            && places.remove(place)
            && places.is_empty()
        {
            self.0.remove(node);
        }
        if let Some((node, place)) = now {
            self.0.entry(node.into()).or_default().insert(place.clone());
        }
    }

    /// The keys that `selection` may match, in order, or `None` if it names no node.
    pub(super) fn candidates(&self, selection: &Selection) -> Option<impl Iterator<Item = &str>> {
        let node = selection.fields.required_value(NODE_NAME).filter(|node| !node.is_empty())?;
        Some(self.0.get(node).into_iter().flatten().map(AsRef::as_ref))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::backend::storage::Revision;

    #[test]
    fn a_pod_is_found_from_its_binding_to_its_deletion() {
        let pods = kijabi_kinds::catalogue::lookup("", "v1", "pods").unwrap();
        let [pending, bound] = ["", "n1"]
            .map(|node| Entry::new(pods, "a/x", Revision(1), &json!({"spec": {"nodeName": node}})));
        let mut index = NodeIndex::default();
        index.update(None, Some(&pending));
        assert!(index.candidates(&Selection::on_node("", "")).is_none());
        index.update(Some(&pending), Some(&bound));
        assert!(index.candidates(&Selection::on_node("", "n1")).unwrap().eq(["a/x"]));
        index.update(Some(&bound), None);
        assert!(index.0.is_empty());
    }
}
