//! Sets of field paths, and their `fieldsV1` encoding.
//!
//! Membership is per path: owning a field does not imply owning its children.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::codec::outline::Json;
use crate::codec::plain;

/// A path element as `fieldsV1` writes it: `f:name`, `k:{"name":"c"}`, `v:"x"` or `i:0`.
pub(super) type PathElement = String;

/// A set of paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Set {
    entries: BTreeMap<PathElement, Entry>,
}

/// Whether a path is in a set, and the paths that continue it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) member: bool,
    pub(super) below: Set,
}

impl Entry {
    pub(super) fn is_empty(&self) -> bool {
        !self.member && self.below.is_empty()
    }
}

impl Set {
    /// Adds a path. The empty path is ignored.
    pub(super) fn insert(&mut self, path: &[PathElement]) {
        let Some((first, rest)) = path.split_first() else { return };
        let entry = match self.entries.get_mut(first) {
            Some(entry) => entry,
            None => self.entries.entry(first.clone()).or_default(),
        };
        if rest.is_empty() {
            entry.member = true;
        } else {
            entry.below.insert(rest);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.values().all(Entry::is_empty)
    }

    pub(super) fn has(&self, path: &[PathElement]) -> bool {
        match path.split_first() {
            None => false,
            Some((first, rest)) => self
                .entries
                .get(first)
                .is_some_and(|one| if rest.is_empty() { one.member } else { one.below.has(rest) }),
        }
    }

    /// Whether the set intersects an encoded `fieldsV1`.
    pub(super) fn intersects_encoded<'a>(&self, fields: impl Json<'a>) -> bool {
        fields.members().any(|(step, below)| {
            self.entries.get(&*step).is_some_and(|mine| {
                (mine.member && is_member(below)) || mine.below.intersects_encoded(below)
            })
        })
    }

    /// Whether the set contains this one-element path.
    pub(super) fn has_step(&self, step: &str) -> bool {
        self.entries.get(step).is_some_and(|one| one.member)
    }

    /// The subset below a path element, if any.
    pub(super) fn below(&self, step: &str) -> Option<&Set> {
        self.entries.get(step).map(|one| &one.below).filter(|below| !below.is_empty())
    }

    pub(super) fn union(&self, other: &Set) -> Set {
        let mut out = self.clone();
        out.extend(other.clone());
        out
    }

    /// [`Set::union`] in place.
    pub(super) fn extend(&mut self, other: Set) {
        if self.entries.is_empty() {
            *self = other;
            return;
        }
        for (step, entry) in other.entries {
            self.add(step, entry);
        }
    }

    /// Adds the paths that begin with `step`.
    pub(super) fn add(&mut self, step: PathElement, entry: Entry) {
        let own = self.entries.entry(step).or_default();
        own.member |= entry.member;
        own.below.extend(entry.below);
    }

    /// [`Set::difference`] in place.
    pub(super) fn subtract(&mut self, other: &Set) {
        self.entries.retain(|step, mine| {
            if let Some(theirs) = other.entries.get(step) {
                mine.member &= !theirs.member;
                mine.below.subtract(&theirs.below);
            }
            mine.member || !mine.below.is_empty()
        });
    }

    pub(super) fn intersection(&self, other: &Set) -> Set {
        self.combined(other, |mine, theirs| mine && theirs, Set::intersection)
    }

    /// The paths that are not in `other`. Children of a removed path stay.
    pub(super) fn difference(&self, other: &Set) -> Set {
        self.combined(other, |mine, theirs| mine && !theirs, Set::difference)
    }

    fn combined(
        &self,
        other: &Set,
        member: fn(bool, bool) -> bool,
        below: fn(&Set, &Set) -> Set,
    ) -> Set {
        let nothing = Entry::default();
        let mut out = Set::default();
        for (step, mine) in &self.entries {
            let theirs = other.entries.get(step).unwrap_or(&nothing);
            let entry = Entry {
                member: member(mine.member, theirs.member),
                below: below(&mine.below, &theirs.below),
            };
            if entry.member || !entry.below.is_empty() {
                out.entries.insert(step.clone(), entry);
            }
        }
        out
    }

    /// Removes the paths of `other` and all that is below them.
    pub(super) fn remove_trees(&mut self, other: &Set) {
        self.entries.retain(|step, mine| {
            let Some(theirs) = other.entries.get(step) else { return true };
            mine.below.remove_trees(&theirs.below);
            !theirs.member && (mine.member || !mine.below.is_empty())
        });
    }

    /// All paths: first those of this level, then those below.
    pub(super) fn paths(&self) -> Vec<Vec<PathElement>> {
        let mut out = Vec::new();
        self.collect(&mut Vec::new(), &mut out);
        out
    }

    fn collect(&self, path: &mut Vec<PathElement>, out: &mut Vec<Vec<PathElement>>) {
        for (step, _) in self.entries.iter().filter(|(_, one)| one.member) {
            out.push(path.iter().chain([step]).cloned().collect());
        }
        for (step, entry) in &self.entries {
            path.push(step.clone());
            entry.below.collect(path, out);
            path.pop();
        }
    }

    /// Makes declared fields that have children members themselves. For a path element, `named`
    /// returns whether it is a declared field, and the context for its children.
    pub(super) fn with_named<P: Copy>(
        &self,
        place: P,
        named: &impl Fn(P, &str) -> (bool, P),
    ) -> Set {
        let mut out = Set::default();
        for (step, entry) in &self.entries {
            let (is_named, inner) = named(place, step);
            let below = entry.below.with_named(inner, named);
            let member = entry.member || (is_named && !below.is_empty());
            out.entries.insert(step.clone(), Entry { member, below });
        }
        out
    }

    /// The `fieldsV1` form.
    pub(super) fn into_json(self) -> Value {
        self.into_fields(false)
    }

    fn into_fields(self, is_member: bool) -> Value {
        let mut fields = Vec::with_capacity(self.entries.len());
        for (step, Entry { member, below }) in self.entries {
            let below = below.into_fields(member);
            if member || below.as_object().is_some_and(|below| !below.is_empty()) {
                if is_member && fields.is_empty() {
                    fields.push((".".to_owned(), Value::Object(Map::new())));
                }
                fields.push((step, below));
            }
        }
        Value::Object(plain::map_of(fields.into_iter()))
    }

    /// Decodes `fieldsV1`, skipping path elements of unknown types.
    pub(super) fn from_json<'a>(value: impl Json<'a>) -> Set {
        let known = value
            .members()
            .filter(|(step, _)| matches!(step.as_bytes(), [b'f' | b'k' | b'v' | b'i', b':', ..]));
        let entry = |below| Entry { member: is_member(below), below: Set::from_json(below) };
        Set { entries: known.map(|(step, below)| (step.into_owned(), entry(below))).collect() }
    }
}

/// Whether a path element with these encoded children is itself a member.
fn is_member<'a>(below: impl Json<'a>) -> bool {
    below.members().next().is_none() || below.member(".").is_some()
}

/// Formats a path for errors: `.spec.containers[name="c"].image`.
pub(super) fn format_path(path: &[PathElement]) -> String {
    path.iter().map(|step| format_element(step)).collect()
}

fn format_element(step: &str) -> String {
    let (kind, rest) = step.split_at(step.len().min(2));
    match kind {
        "f:" => format!(".{rest}"),
        "v:" => format!("[={rest}]"),
        "k:" => {
            let key: Map<String, Value> = serde_json::from_str(rest).unwrap_or_default();
            let fields: Vec<_> =
                key.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{}]", fields.join(","))
        }
        _ => format!("[{rest}]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_json_form_survives() {
        let fields = json!({"f:data": {".": {}, "f:k": {}}, "f:spec": {"f:containers": {"k:{\"name\":\"c\"}": {".": {}, "f:image": {}}}}, "f:x": {}});
        assert_eq!(Set::from_json(&fields).into_json(), fields);
    }

    #[test]
    fn algebra() {
        let a = Set::from_json(&json!({"f:a": {".": {}, "f:b": {}}, "f:c": {}}));
        let b = Set::from_json(&json!({"f:a": {}, "f:d": {}}));
        assert_eq!(a.difference(&b).into_json(), json!({"f:a": {"f:b": {}}, "f:c": {}}));
        assert_eq!(a.intersection(&b).into_json(), json!({"f:a": {}}));
        let mut pruned = a.clone();
        pruned.remove_trees(&b);
        assert_eq!(pruned.into_json(), json!({"f:c": {}}));
        assert_eq!(
            a.union(&b).into_json(),
            json!({"f:a": {".": {}, "f:b": {}}, "f:c": {}, "f:d": {}})
        );
        assert!(a.difference(&a).is_empty());
    }

    #[test]
    fn paths_are_shown_as_kubernetes_shows_them() {
        let set = Set::from_json(
            &json!({"f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {"f:name": {}}}, "f:f": {"v:\"x\"": {}}}}),
        );
        let paths: Vec<_> = set.paths().iter().map(|one| format_path(one)).collect();
        assert_eq!(paths, [".spec.f[=\"x\"]", ".spec.ports[port=80,protocol=\"TCP\"].name"]);
    }
}
