//! Counts objects by kind and namespace, from the garbage collector's watches. Until a kind has
//! listed, its count is unknown rather than zero.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kube::api::ApiResource;
use parking_lot::{Mutex, RwLock};

use super::graph::Identity;
use crate::discovery::ServedKind;

/// Called with the namespace whose counts changed; empty means any.
type Listener = Box<dyn Fn(&str) + Send + Sync>;
/// Called with an object's namespace and name, or with `None` after a list of its kind: an object
/// that came and went before that was never seen.
type RemovalListener = Box<dyn Fn(Option<(&str, &str)>) + Send + Sync>;
type CountListener = Box<dyn Fn(&CountChange<'_>) + Send + Sync>;

/// An object has come or gone.
pub(crate) struct CountChange<'a> {
    pub(crate) group: &'a str,
    pub(crate) kind: &'a str,
    pub(crate) namespace: &'a str,
    /// How many there are now.
    pub(crate) count: usize,
    /// The resource version of an object that is seen for the first time, or else 0.
    pub(crate) version: u64,
}

#[derive(Default)]
pub(crate) struct ObjectCounts {
    state: Mutex<State>,
    listeners: RwLock<Vec<Listener>>,
    count_listeners: Mutex<Vec<CountListener>>,
    /// Each with its kind.
    removal_listeners: RwLock<Vec<(&'static str, RemovalListener)>>,
}

#[derive(Default)]
struct State {
    /// The kinds that have listed, by group and plural.
    listed: BTreeMap<(String, String), ApiResource>,
    /// The resource version that each watch has reached.
    versions: BTreeMap<(String, String), Arc<AtomicU64>>,
    /// By group, kind and namespace.
    counts: BTreeMap<(String, String, String), usize>,
}

impl ObjectCounts {
    /// Calls `listener` for each later change. It must not block.
    pub(crate) fn subscribe(&self, listener: impl Fn(&str) + Send + Sync + 'static) {
        self.listeners.write().push(Box::new(listener));
    }

    /// The same with the new count, also before the kind has listed.
    pub(crate) fn on_count(&self, listener: impl Fn(&CountChange<'_>) + Send + Sync + 'static) {
        self.count_listeners.lock().push(Box::new(listener));
    }

    /// The same, but only when an object of this kind may be gone.
    pub(crate) fn on_removal(
        &self,
        kind: &'static str,
        listener: impl Fn(Option<(&str, &str)>) + Send + Sync + 'static,
    ) {
        self.removal_listeners.write().push((kind, Box::new(listener)));
    }

    /// Drops the listeners of all three kinds.
    pub(crate) fn unsubscribe_all(&self) {
        self.listeners.write().clear();
        self.count_listeners.lock().clear();
        self.removal_listeners.write().clear();
    }

    /// How many objects of a resource there are in a namespace, if that is known.
    pub(crate) fn count(&self, group: &str, plural: &str, namespace: &str) -> Option<usize> {
        let state = self.state.lock();
        let ApiResource { kind, .. } = state.listed.get(&(group.to_owned(), plural.to_owned()))?;
        let key = (group.to_owned(), kind.clone(), namespace.to_owned());
        Some(state.counts.get(&key).copied().unwrap_or(0))
    }

    /// A resource, if it has listed.
    pub(crate) fn resource(&self, group: &str, plural: &str) -> Option<ApiResource> {
        self.state.lock().listed.get(&(group.to_owned(), plural.to_owned())).cloned()
    }

    /// Every object last written at or before this resource version is counted, and in the graph.
    pub(crate) fn version(&self, resource: &ApiResource) -> u64 {
        self.progress(resource).load(Ordering::Acquire)
    }

    /// Where a watch stores that version. It holds for all API versions of the resource.
    pub(super) fn progress(&self, resource: &ApiResource) -> Arc<AtomicU64> {
        let key = (resource.group.clone(), resource.plural.clone());
        self.state.lock().versions.entry(key).or_default().clone()
    }

    pub(super) fn add(&self, object: &Identity, version: u64) {
        self.change(object, version, |count| count + 1);
    }

    pub(super) fn remove(&self, object: &Identity) {
        self.change(object, 0, |count| count.saturating_sub(1));
        let namespace = object.namespace.as_deref().unwrap_or_default();
        self.notify_removal(&object.kind, Some((namespace, &object.name)));
    }

    fn notify_removal(&self, kind: &str, object: Option<(&str, &str)>) {
        for (_, listener) in self.removal_listeners.read().iter().filter(|it| it.0 == kind) {
            listener(object);
        }
    }

    fn change(&self, object: &Identity, version: u64, change: impl FnOnce(usize) -> usize) {
        let Some(namespace) = &object.namespace else { return };
        let group = object.group().to_owned();
        let key = (group, object.kind.clone(), namespace.clone());
        // Held until the listeners have run, so that they get the counts in order.
        let listeners = self.count_listeners.lock();
        let count = {
            let counts = &mut self.state.lock().counts;
            let count = change(counts.get(&key).copied().unwrap_or(0));
            match count {
                0 => drop(counts.remove(&key)),
                count => drop(counts.insert(key, count)),
            }
            count
        };
        let (group, kind) = (object.group(), object.kind.as_str());
        let change = CountChange { group, kind, namespace, count, version };
        listeners.iter().for_each(|listener| listener(&change));
        drop(listeners);
        self.notify(namespace);
    }

    /// Marks a list of the kind as complete.
    pub(super) fn listed(&self, kind: &ServedKind) {
        let key = (kind.resource.group.clone(), kind.resource.plural.clone());
        let known = self.state.lock().listed.insert(key, kind.resource.clone());
        if known.is_none_or(|known| known.kind != kind.resource.kind) {
            self.notify("");
        }
        self.notify_removal(&kind.resource.kind, None);
    }

    fn notify(&self, namespace: &str) {
        self.listeners.read().iter().for_each(|listener| listener(namespace));
    }
}

#[cfg(test)]
mod tests {
    use kube::api::GroupVersionKind;
    use kube::discovery::ApiResource;

    use super::*;

    #[test]
    fn each_list_may_have_missed_a_removal() {
        let (object_counts, told) = (ObjectCounts::default(), Arc::new(Mutex::new(Vec::new())));
        let to = told.clone();
        object_counts.on_removal("Boat", move |gone| to.lock().push(gone.is_none()));
        for kind in ["Boat", "Yacht", "Boat"] {
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v1", kind));
            object_counts.listed(&ServedKind { resource, is_namespaced: true, verbs: Vec::new() });
        }
        assert_eq!(*told.lock(), [true, true]);
    }

    #[test]
    fn a_number_is_known_once_the_kind_has_listed() {
        let (object_counts, told) = (ObjectCounts::default(), Arc::new(Mutex::new(Vec::new())));
        let to = told.clone();
        object_counts.subscribe(move |namespace| to.lock().push(namespace.to_owned()));
        let boat = Identity {
            api_version: "example.com/v1".into(),
            kind: "Boat".into(),
            namespace: Some("g".into()),
            name: "b".into(),
            uid: "1".into(),
        };
        object_counts.add(&boat, 1);
        assert_eq!(object_counts.count("example.com", "boats", "g"), None);
        let resource = ApiResource {
            group: "example.com".into(),
            version: "v1".into(),
            api_version: "example.com/v1".into(),
            kind: "Boat".into(),
            plural: "boats".into(),
        };
        object_counts.listed(&ServedKind { resource, is_namespaced: true, verbs: Vec::new() });
        object_counts.add(&boat, 1);
        assert_eq!(object_counts.count("example.com", "boats", "g"), Some(2));
        object_counts.remove(&boat);
        assert_eq!(object_counts.count("example.com", "boats", "g"), Some(1));
        assert_eq!(object_counts.count("example.com", "boats", "h"), Some(0));
        assert_eq!(*told.lock(), ["g", "", "g", "g"]);
    }
}
