//! An index from pods' labels and namespaces to the nodes that have such pods.
//!
//! It only narrows a search. Callers still match what they find, so a hash collision is harmless.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use kube::core::Expression;

use crate::affinity::PodSelector;
use crate::node::Slot;
use crate::pod::PodInfo;
use crate::topology::add_count;

/// The hash of a label with its value, or of a namespace's name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tag(u64);

/// Every pod has this one.
const ANY: Tag = Tag(0);

/// How many pods with a tag each node has.
#[derive(Default)]
pub(super) struct TagIndex(pub(super) BTreeMap<(Tag, Slot), i64>);

fn tag(of: impl Hash) -> Tag {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    Tag(hasher.finish())
}

pub(super) fn tags_of(pod: &PodInfo) -> impl Iterator<Item = Tag> {
    pod.labels.iter().map(tag).chain([tag(&pod.key.namespace), ANY])
}

impl TagIndex {
    pub(super) fn record(&mut self, pod: &PodInfo, slot: Slot, by: i64) {
        for tag in tags_of(pod) {
            add_count(&mut self.0, (tag, slot), by);
        }
    }

    /// The nodes that have a pod with one of `tags`, with repetitions.
    pub(super) fn slots(&self, tags: &[Tag]) -> impl Iterator<Item = Slot> {
        let entries = tags.iter().flat_map(|tag| self.0.range((*tag, 0)..=(*tag, Slot::MAX)));
        entries.map(|((_, slot), _)| *slot)
    }

    /// A set of tags, chosen to occur on few nodes, such that every pod matching all `selectors`
    /// has one.
    pub(super) fn rarest(&self, selectors: &[PodSelector]) -> Vec<Tag> {
        let by_label = selectors.iter().flat_map(|one| &one.labels).filter_map(|test| match test {
            Expression::Equal(key, value) => Some(vec![tag((key, value))]),
            Expression::In(key, values) => Some(values.iter().map(|one| tag((key, one))).collect()),
            _ => None,
        });
        let by_namespace = selectors
            .iter()
            .filter(|one| one.namespace_labels.is_none())
            .map(|one| one.namespaces.iter().map(tag).collect());
        let (mut rarest, mut fewest) = (vec![ANY], usize::MAX);
        for tags in by_label.chain(by_namespace) {
            let nodes = self.slots(&tags).take(fewest).count();
            if nodes < fewest {
                (rarest, fewest) = (tags, nodes);
            }
        }
        rarest
    }
}
