//! A cache's objects and indexes, type-erased so that this code is compiled once.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Key;

pub(super) type Object = Arc<dyn Any + Send + Sync>;
pub(super) type ValuesOf = Box<dyn Fn(&Object) -> Vec<String> + Send + Sync>;

/// An object's key is kept once, and shared with the indexes.
type ByKey = BTreeMap<Arc<Key>, Object>;

#[derive(Default)]
pub(super) struct Objects {
    all: ByKey,
    indexes: Vec<Index>,
}

struct Index {
    name: &'static str,
    values_of: ValuesOf,
    entries: BTreeMap<String, ByKey>,
}

impl Objects {
    /// Adds an index. The store must still be empty.
    pub(super) fn index(&mut self, name: &'static str, values_of: ValuesOf) {
        self.indexes.push(Index { name, values_of, entries: BTreeMap::new() });
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn get(&self, key: &Key) -> Option<Object> {
        self.all.get(key).cloned()
    }

    pub(super) fn all(&self) -> Vec<Object> {
        self.all.values().cloned().collect()
    }

    /// At most `most` objects of a namespace.
    pub(super) fn in_namespace(&self, namespace: &str, most: usize) -> Vec<Object> {
        let from = self.all.range::<Key, _>(Key::new(namespace, "")..);
        let own = from.take_while(|(key, _)| key.namespace == namespace).take(most);
        own.map(|(_, object)| object.clone()).collect()
    }

    pub(super) fn indexed(&self, name: &str, value: &str) -> Vec<Object> {
        let found = self.entries_of(name).and_then(|entries| entries.get(value));
        found.map(|found| found.values().cloned().collect()).unwrap_or_default()
    }

    pub(super) fn count(&self, name: &str, value: &str) -> usize {
        self.entries_of(name).and_then(|entries| entries.get(value)).map_or(0, BTreeMap::len)
    }

    pub(super) fn has_index_prefix(&self, name: &str, prefix: &str) -> bool {
        let first = self.entries_of(name).and_then(|all| all.range(prefix.to_owned()..).next());
        first.is_some_and(|(value, _)| value.starts_with(prefix))
    }

    fn entries_of(&self, name: &str) -> Option<&BTreeMap<String, ByKey>> {
        self.indexes.iter().find(|index| index.name == name).map(|index| &index.entries)
    }

    /// The keys that are in neither `listed` nor `kept`.
    pub(super) fn keys_except(&self, listed: Vec<Key>, kept: Vec<Key>) -> Vec<Arc<Key>> {
        let listed: BTreeSet<Key> = listed.into_iter().chain(kept).collect();
        self.all.keys().filter(|key| !listed.contains(&***key)).cloned().collect()
    }

    /// Returns the previous object.
    pub(super) fn insert(&mut self, key: Key, object: &Object) -> Option<Object> {
        let entry = self.all.entry(Arc::new(key));
        let key = entry.key().clone();
        let mut old = None;
        entry
            .and_modify(|known| old = Some(std::mem::replace(known, object.clone())))
            .or_insert_with(|| object.clone());
        for index in &mut self.indexes {
            let before = old.as_ref().map(&index.values_of).unwrap_or_default();
            let after = (index.values_of)(object);
            index.unindex(&key, before.iter().filter(|value| !after.contains(value)));
            for value in after {
                index.entries.entry(value).or_default().insert(key.clone(), object.clone());
            }
        }
        old
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Object> {
        let old = self.all.remove(key)?;
        for index in &mut self.indexes {
            let values = (index.values_of)(&old);
            index.unindex(key, values.iter());
        }
        Some(old)
    }
}

impl Index {
    fn unindex<'a>(&mut self, key: &Key, values: impl Iterator<Item = &'a String>) {
        for value in values {
            if let Some(keys) = self.entries.get_mut(value) {
                keys.remove(key);
                if keys.is_empty() {
                    self.entries.remove(value);
                }
            }
        }
    }
}
