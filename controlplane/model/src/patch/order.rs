//! Orders the items of a list after a strategic merge.
//!
//! Items in the patch keep the patch's order and the others keep the server's. Where neither order
//! decides, the patch's items come first.

use std::collections::BTreeMap;

use serde_json::Value;

use super::strategic::no_merge_key;
use super::{PatchError, go_value};

/// What identifies an item: itself, or the value of the merge key.
fn identity<'a>(item: &'a Value, key: Option<&str>) -> Option<&'a Value> {
    match key {
        None => Some(item),
        Some(key) => item.get(key),
    }
}

/// An index from item identity to position, which avoids repeated searches of long lists.
#[derive(Clone, Default)]
pub(super) struct Positions {
    strings: BTreeMap<String, usize>,
    /// By their JSON text.
    others: BTreeMap<String, usize>,
}

impl Positions {
    /// Indexes the first occurrence of each item.
    pub(super) fn of(list: &[Value], key: Option<&str>) -> Self {
        let mut places = Self::default();
        for (at, item) in list.iter().enumerate() {
            places.add(item, key, at);
        }
        places
    }

    /// The position of the item with the same identity.
    pub(super) fn find(&self, item: &Value, key: Option<&str>) -> Option<usize> {
        match identity(item, key)? {
            Value::String(text) => self.strings.get(text).copied(),
            other => self.others.get(&other.to_string()).copied(),
        }
    }

    pub(super) fn add(&mut self, item: &Value, key: Option<&str>, at: usize) {
        let entry = match identity(item, key) {
            Some(Value::String(text)) => self.strings.entry(text.clone()),
            Some(other) => self.others.entry(other.to_string()),
            None => return,
        };
        entry.or_insert(at);
    }
}

pub(super) fn check_keys(list: &[Value], key: Option<&str>) -> Result<(), PatchError> {
    let Some(key) = key else { return Ok(()) };
    for one in list {
        match one.as_object() {
            Some(fields) if fields.contains_key(key) => {}
            Some(fields) => return Err(no_merge_key(fields, key)),
            None => {
                let found = if one.is_string() { "string" } else { "scalar" };
                return Err(PatchError::Internal(format!(
                    "expected a map[string]interface {{}}, but received a {found}"
                )));
            }
        }
    }
    Ok(())
}

/// Orders merged items: those in `wanted` by that list, the others by `server`.
pub(super) fn ordered(
    merged: Vec<Value>,
    wanted: &[Value],
    server: &[Value],
    key: Option<&str>,
) -> Result<Vec<Value>, PatchError> {
    for list in [&merged, wanted, server] {
        check_keys(list, key)?;
    }
    Ok(by_positions(merged, &Positions::of(wanted, key), &Positions::of(server, key), key))
}

/// Orders items whose merge keys are already checked.
pub(super) fn by_positions(
    merged: Vec<Value>,
    wanted: &Positions,
    server: &Positions,
    key: Option<&str>,
) -> Vec<Value> {
    let (mut named, mut others): (Vec<_>, Vec<_>) =
        merged.into_iter().partition(|one| wanted.find(one, key).is_some());
    named.sort_by_cached_key(|one| wanted.find(one, key));
    others.sort_by_cached_key(|one| server.find(one, key));
    let mut all = Vec::with_capacity(named.len() + others.len());
    let (mut named, mut others) = (named.into_iter().peekable(), others.into_iter().peekable());
    loop {
        let others_first = match (others.peek(), named.peek()) {
            (None, None) => return all,
            (Some(_), None) => true,
            (None, Some(_)) => false,
            (Some(other), Some(name)) => {
                let places = server.find(other, key).zip(server.find(name, key));
                places.is_some_and(|(other, name)| other < name)
            }
        };
        all.extend(if others_first { others.next() } else { named.next() });
    }
}

/// The patch's items must come in the order that `$setElementOrder` asks for.
pub(super) fn check(
    patch: &[Value],
    wanted: &[Value],
    key: Option<&str>,
) -> Result<(), PatchError> {
    if patch.is_empty() || wanted.is_empty() {
        return Ok(());
    }
    let kept: Vec<_> = patch.iter().filter(|one| one.get("$patch").is_none()).collect();
    let mut rest = wanted.iter();
    for one in kept {
        check_keys(std::slice::from_ref(one), key)?;
        if !rest.any(|other| identity(other, key) == identity(one, key)) {
            let patch = go_value(&patch.to_vec().into());
            let wanted = go_value(&wanted.to_vec().into());
            return Err(PatchError::Internal(format!(
                "The order in patch list:\n{patch}\n doesn't match $setElementOrder list:\n{wanted}\n"
            )));
        }
    }
    Ok(())
}
