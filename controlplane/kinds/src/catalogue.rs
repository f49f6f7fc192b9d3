//! An immutable snapshot of the served kinds, in discovery order.
//!
//! The server swaps in a new catalogue when CRDs change, so every reader sees a consistent set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::kind::{Kind, KindRef, by_priority};
pub use crate::kinds::served::KINDS;

/// The built-in and custom kinds.
#[derive(Debug)]
pub struct Catalogue {
    kinds: Vec<KindRef>,
    places: BTreeMap<(&'static str, &'static str, &'static str), usize>,
    by_resource: BTreeMap<Resource<'static>, usize>,
}

/// A lookup key that begins with a number, which makes most comparisons cheap. Every request needs
/// one.
type Resource<'a> = (usize, &'a str, &'a str, Option<&'a str>);

fn resource<'a>(group: &'a str, version: &'a str, plural: &'a str) -> Resource<'a> {
    (plural.len(), plural, version, Some(group).filter(|group| !group.is_empty()))
}

impl Default for Catalogue {
    /// Only the built-in kinds.
    fn default() -> Self {
        Self::with(Vec::new())
    }
}

impl Catalogue {
    /// The built-in kinds plus `custom`. A custom kind that collides with a built-in one is
    /// omitted.
    pub fn with(custom: Vec<Arc<Kind>>) -> Self {
        Self::without(&[], custom)
    }

    /// Like `with`, but omits the `disabled` built-in kinds.
    pub fn without(disabled: &[&'static Kind], mut custom: Vec<Arc<Kind>>) -> Self {
        custom.sort_by(|a, b| {
            let groups = a.group.cmp(b.group);
            groups.then(by_priority(a.version, b.version)).then(a.plural.cmp(b.plural))
        });
        let (kinds, places, by_resource) = Default::default();
        let mut all = Self { kinds, places, by_resource };
        let is_enabled = |kind: &&Kind| !disabled.iter().any(|off| std::ptr::eq(*off, *kind));
        let own = KINDS.iter().filter(is_enabled).map(KindRef::BuiltIn);
        for kind in own.chain(custom.into_iter().map(KindRef::Custom)) {
            let place = (kind.group, kind.version, kind.plural);
            if let std::collections::btree_map::Entry::Vacant(vacant) = all.places.entry(place) {
                vacant.insert(all.kinds.len());
                all.by_resource.insert(resource(place.0, place.1, place.2), all.kinds.len());
                all.kinds.push(kind);
            }
        }
        all
    }

    /// All kinds: the built-in ones in Kubernetes' order, then the custom ones by group.
    pub fn kinds(&self) -> &[KindRef] {
        &self.kinds
    }

    /// The kind of a resource.
    pub fn lookup(&self, group: &str, version: &str, plural: &str) -> Option<&KindRef> {
        self.by_resource.get(&resource(group, version, plural)).and_then(|at| self.kinds.get(*at))
    }

    /// The kinds of a group, by version and resource name.
    pub fn in_group<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a KindRef> {
        self.positions(group).filter_map(|at| self.kinds.get(at))
    }

    /// The versions of a group, the preferred one first; none if the group is not served.
    pub fn versions(&self, group: &str) -> Vec<&'static str> {
        let positions: BTreeSet<usize> = self.positions(group).collect();
        let mut seen = BTreeSet::new();
        let versions = positions.into_iter().map(|at| self.kinds[at].version);
        versions.filter(|version| seen.insert(*version)).collect()
    }

    fn positions<'a>(&'a self, group: &'a str) -> impl Iterator<Item = usize> {
        let places: &'a BTreeMap<(&'a str, &'a str, &'a str), usize> = &self.places;
        let from = places.range((group, "", "")..);
        from.take_while(move |(place, _)| place.0 == group).map(|(_, at)| *at)
    }

    /// The groups that are served, in Kubernetes' order (which sorts by priority, not by name).
    pub fn groups(&self) -> Vec<&'static str> {
        let mut seen = BTreeSet::new();
        self.kinds.iter().map(|kind| kind.group).filter(|group| seen.insert(*group)).collect()
    }
}

/// The built-in entry of a resource.
pub fn lookup(group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
    KINDS.iter().find(|one| one.plural == plural && one.version == version && one.group == group)
}

/// The built-in entry of a kind.
pub fn by_kind(group: &str, version: &str, kind: &str) -> Option<&'static Kind> {
    KINDS.iter().find(|one| one.kind == kind && one.version == version && one.group == group)
}

impl Kind {
    /// Whether objects are served exactly as stored. Custom resources never are: their schema may
    /// have changed since.
    pub fn is_storage_form(&self) -> bool {
        self.custom.is_none() && std::ptr::eq(self.storage(), self)
    }

    /// The entry of this kind's storage version.
    pub fn storage(&self) -> &Kind {
        let first = |one: &&Kind| {
            !one.storage_prefix.is_empty() && one.storage_prefix == self.storage_prefix
        };
        KINDS.iter().find(first).unwrap_or(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_have_a_cell_for_each_column() {
        for kind in KINDS {
            let mut object = serde_json::json!({"metadata": {"name": "x"}});
            kind.strategy.default(&mut object);
            let cells = kind.strategy.row(&object, jiff::Timestamp::UNIX_EPOCH).len();
            assert_eq!(cells, kind.columns.len(), "{}", kind.plural);
        }
    }

    #[test]
    fn both_events_are_stored_as_the_core_one() {
        let new = lookup("events.k8s.io", "v1", "events").unwrap();
        assert_eq!(new.storage().group, "");
        assert_eq!(lookup("", "v1", "pods").unwrap().storage().plural, "pods");
        assert_eq!(lookup("", "v1", "bindings").unwrap().storage().plural, "bindings");
        assert_eq!(lookup("apps", "v2", "deployments").map(|one| one.plural), None);
    }

    #[test]
    fn groups_come_in_the_order_of_kubernetes() {
        let groups = Catalogue::default().groups();
        let place = |group: &str| groups.iter().position(|one| *one == group);
        let wanted = [
            "",
            "apps",
            "events.k8s.io",
            "authentication.k8s.io",
            "authorization.k8s.io",
            "certificates.k8s.io",
            "apiextensions.k8s.io",
            "coordination.k8s.io",
            "discovery.k8s.io",
        ];
        let places: Vec<_> = wanted.iter().map(|group| place(group).unwrap()).collect();
        assert!(places.is_sorted(), "{groups:?}");
    }

    #[test]
    fn stable_versions_come_first() {
        let mut versions =
            ["foo10", "v1alpha1", "v10", "v3beta1", "foo1", "v2", "v11beta2", "v10beta3", "v1"];
        versions.sort_by(|a, b| by_priority(a, b));
        let wanted =
            ["v10", "v2", "v1", "v11beta2", "v10beta3", "v3beta1", "v1alpha1", "foo1", "foo10"];
        assert_eq!(versions, wanted);
    }

    #[test]
    fn kinds_are_found_by_place() {
        let all = Catalogue::default();
        assert_eq!(all.lookup("apps", "v1", "deployments").unwrap().kind, "Deployment");
        assert!(all.lookup("apps", "v2", "deployments").is_none());
    }
}
