//! Compares two objects into sets of field paths, and computes an object's field set.
//!
//! An added field counts together with any parents added with it, whereas the field set of an
//! applied configuration has only leaves and list items.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde_json::Value;

use super::schema_ref::{Atom, List, SchemaRef, item_step};
use super::set::{Entry, PathElement, Set};
use crate::equality::json_equal;

/// The difference between two objects.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Comparison {
    pub(super) removed: Set,
    pub(super) modified: Set,
    pub(super) added: Set,
}

pub(super) fn compare(place: SchemaRef<'_>, old: &Value, new: &Value) -> Comparison {
    let mut found = Difference::default();
    found.compare(place, Some(old), Some(new));
    let Difference { removed, modified, added } = found;
    Comparison { removed: removed.below, modified: modified.below, added: added.below }
}

impl Comparison {
    /// Removes the fields that the request ignores.
    pub(super) fn without(mut self, ignored: &Set) -> Self {
        for set in [&mut self.removed, &mut self.modified, &mut self.added] {
            set.remove_trees(ignored);
        }
        self
    }
}

/// What differs at one path and below it.
#[derive(Default)]
struct Difference {
    removed: Entry,
    modified: Entry,
    added: Entry,
}

/// Whether a list or map is empty or absent.
pub(super) fn is_empty(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::Object(fields)) => fields.is_empty(),
        Some(Value::Array(items)) => items.is_empty(),
        Some(_) => false,
    }
}

fn same_kind(a: &Atom<'_>, b: &Atom<'_>) -> bool {
    std::mem::discriminant(a) == std::mem::discriminant(b)
}

impl Difference {
    fn compare(&mut self, place: SchemaRef<'_>, old: Option<&Value>, new: Option<&Value>) {
        let is_leaf = match (old, new) {
            (Some(old_value), Some(new_value)) => {
                let (was, is) = (place.atom(Some(old_value)), place.atom(Some(new_value)));
                let differs = !same_kind(&was, &is) && !old_value.is_null() && !new_value.is_null();
                if differs {
                    self.atom(was, place, old, new);
                }
                self.atom(is, place, old, new)
            }
            _ => self.atom(place.atom(old.or(new)), place, old, new),
        };
        if !is_leaf {
            if old.is_none() {
                self.added.member = true;
            } else if new.is_none() {
                self.removed.member = true;
            }
        }
    }

    /// Compares by the schema's atom, and returns whether it was a leaf.
    fn atom(
        &mut self,
        atom: Atom<'_>,
        place: SchemaRef<'_>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> bool {
        match atom {
            Atom::Scalar => self.leaf(old, new),
            Atom::List(list, item) => {
                let void = is_empty(old) && is_empty(new);
                if matches!(list, List::Atomic) || void {
                    return self.leaf(old, new);
                }
                self.items(list, place, item, old, new);
                false
            }
            Atom::Map { atomic, place } => {
                if atomic || (is_empty(old) && is_empty(new)) {
                    return self.leaf(old, new);
                }
                self.fields(place, old, new);
                false
            }
        }
    }

    fn leaf(&mut self, old: Option<&Value>, new: Option<&Value>) -> bool {
        match (old, new) {
            (None, _) => self.added.member = true,
            (_, None) => self.removed.member = true,
            (Some(old), Some(new)) if !json_equal(old, new) => self.modified.member = true,
            _ => {}
        }
        true
    }

    fn at(&mut self, step: PathElement, inner: impl FnOnce(&mut Self)) {
        let mut found = Self::default();
        inner(&mut found);
        for (own, below) in
            [(&mut self.removed, found.removed), (&mut self.modified, found.modified)]
        {
            if !below.is_empty() {
                own.below.add(step.clone(), below);
            }
        }
        if !found.added.is_empty() {
            self.added.below.add(step, found.added);
        }
    }

    fn fields(&mut self, place: SchemaRef<'_>, old: Option<&Value>, new: Option<&Value>) {
        let [mut olds, mut news] =
            [old, new].map(|one| one.and_then(Value::as_object).into_iter().flatten().peekable());
        loop {
            // Both are sorted by name.
            let (name, order) = match (olds.peek(), news.peek()) {
                (None, None) => return,
                (Some(old), None) => (old.0, Ordering::Less),
                (None, Some(new)) => (new.0, Ordering::Greater),
                (Some(old), Some(new)) => {
                    let order = old.0.cmp(new.0);
                    (if order.is_le() { old.0 } else { new.0 }, order)
                }
            };
            let old = olds.next_if(|_| order.is_le()).map(|(_, value)| value);
            let new = news.next_if(|_| order.is_ge()).map(|(_, value)| value);
            if old == new {
                continue;
            }
            let inner = place.field(name).0.unwrap_or(SchemaRef::Anything);
            self.at(["f:", name].concat(), |found| found.compare(inner, old, new));
        }
    }

    fn items(
        &mut self,
        list: List,
        holder: SchemaRef<'_>,
        item: SchemaRef<'_>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) {
        let old = grouped(list, holder, item, old);
        let mut new = grouped(list, holder, item, new);
        for (step, was) in old {
            let is = new.remove(&step).unwrap_or_default();
            if was != is {
                self.at(step, |found| found.item(item, &was, &is));
            }
        }
        for (step, is) in new {
            self.at(step, |found| found.item(item, &[], &is));
        }
    }

    /// Compares the items under one path element. Duplicates are treated as one atomic value.
    fn item(&mut self, item: SchemaRef<'_>, was: &[&Value], is: &[&Value]) {
        match (was, is) {
            ([] | [_], [] | [_]) => {
                self.compare(item, was.first().copied(), is.first().copied());
            }
            ([_, _, ..], [_, _, ..]) => self.modified.member = true,
            ([_, _, ..], _) => {
                if let Some(one) = is.first() {
                    self.compare(item, None, Some(one));
                }
                self.removed.member = true;
            }
            _ => {
                if let Some(one) = was.first() {
                    self.compare(item, Some(one), None);
                }
                self.added.member = true;
            }
        }
    }
}

/// Groups items by path element, omitting those that have none.
fn grouped<'v>(
    list: List,
    holder: SchemaRef<'_>,
    item: SchemaRef<'_>,
    value: Option<&'v Value>,
) -> BTreeMap<PathElement, Vec<&'v Value>> {
    let mut out: BTreeMap<PathElement, Vec<&Value>> = BTreeMap::new();
    for one in value.and_then(Value::as_array).into_iter().flatten() {
        if let Ok(step) = item_step(list, holder, item, one) {
            out.entry(step).or_default().push(one);
        }
    }
    out
}

/// The paths of an object's leaves and list items.
pub(super) fn field_set(place: SchemaRef<'_>, value: &Value) -> Set {
    let mut out = Set::default();
    collect_paths(place, value, &mut Vec::new(), &mut out);
    out
}

fn collect_paths(place: SchemaRef<'_>, value: &Value, path: &mut Vec<PathElement>, out: &mut Set) {
    match place.atom(Some(value)) {
        Atom::Scalar | Atom::List(List::Atomic, _) | Atom::Map { atomic: true, .. } => {
            out.insert(path);
        }
        Atom::List(list, item) => {
            for (step, values) in grouped(list, place, item, Some(value)) {
                path.push(step);
                if let [one] = values.as_slice() {
                    collect_paths(item, one, path, out);
                }
                out.insert(path);
                path.pop();
            }
        }
        Atom::Map { place, .. } => {
            for (name, one) in value.as_object().into_iter().flatten() {
                let (inner, named) = place.field(name);
                path.push(format!("f:{name}"));
                collect_paths(inner.unwrap_or(SchemaRef::Anything), one, path, out);
                let empty_map = one.as_object().is_some_and(serde_json::Map::is_empty);
                if one.is_null() || empty_map || !named {
                    out.insert(path);
                }
                path.pop();
            }
        }
    }
}
