//! The selectors of Services and workload controllers, from which default topology spreading is
//! derived. A Service without a selector selects nothing.

use std::collections::BTreeMap;

use kijabi_client::Key;
use kijabi_client::node_selector::Labels;
use kube::core::Selector;

/// The selectors of Services.
#[derive(Debug, Default)]
pub struct Services(BTreeMap<Key, Labels>);

/// The selectors of ReplicaSets and the like, by kind.
#[derive(Debug, Default)]
pub struct Owners(BTreeMap<(String, Key), Selector>);

impl Services {
    /// Records a Service's selector.
    pub fn insert(&mut self, key: Key, selector: Labels) {
        self.0.insert(key, selector);
    }

    /// Removes a Service.
    pub fn remove(&mut self, key: &Key) {
        self.0.remove(key);
    }

    /// The selectors of one namespace's Services.
    pub(crate) fn in_namespace<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Labels> {
        self.0
            .range(Key::new(namespace, "")..)
            .take_while(move |(key, _)| key.namespace == namespace)
            .map(|(_, selector)| selector)
    }
}

impl Owners {
    /// Records an owner's selector.
    pub fn insert(&mut self, kind: &str, key: Key, selector: Selector) {
        self.0.insert((kind.to_owned(), key), selector);
    }

    /// Removes an owner.
    pub fn remove(&mut self, kind: &str, key: &Key) {
        self.0.remove(&(kind.to_owned(), key.clone()));
    }

    /// The selector of an owner.
    pub fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<&Selector> {
        self.0.get(&(kind.to_owned(), Key::new(namespace, name)))
    }
}
