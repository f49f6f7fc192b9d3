//! An index of watchers, so that a change wakes only those that it may concern.
//!
//! Nearly every watcher requires one name, node, namespace or label, and is indexed by it. A woken watcher
//! still applies its full selectors. Both the old and the new object are looked up, because leaving
//! a selection is an event too.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::Poll;

use futures::task::AtomicWaker;
use kijabi_model::selector::Operator;

use super::state::State;
use super::{Entry, Selection};
use crate::backend::storage::Revision;

/// The most selective field comes first.
const INDEXED_FIELDS: &[&str] = &[
    "metadata.name",
    "spec.nodeName",
    "involvedObject.uid",
    "involvedObject.name",
    "metadata.namespace",
];

/// Stand in for a field: any of an object's label keys, and any of its label values.
const LABEL_KEY: &str = "label key";
const LABEL_VALUE: &str = "label value";

/// Wakes one watcher.
#[derive(Debug, Default)]
pub(super) struct Notifier {
    /// The first revision with an undelivered event for the watcher, or 0.
    missed_from: AtomicI64,
    waker: AtomicWaker,
}

/// A cache's watchers, by the field value that they require.
#[derive(Debug, Default)]
pub(super) struct WatcherIndex {
    by_field: BTreeMap<&'static str, HashMap<Box<str>, Bucket>>,
    /// Watchers that require no indexed field.
    others: Bucket,
    watchers: u64,
    pass: u64,
}

/// A watcher's position in the index.
#[derive(Debug)]
pub(super) struct Registration {
    number: u64,
    index_key: Option<(&'static str, Box<str>)>,
}

/// Watchers that require the same value.
#[derive(Debug, Default)]
struct Bucket {
    /// The last pass that notified them. They will see that pass's later changes anyway.
    notified: u64,
    notifiers: BTreeMap<u64, Arc<Notifier>>,
}

impl Notifier {
    /// Records an event at `revision`, unless an earlier one is pending. Returns whether the
    /// watcher must be woken.
    fn notify(&self, revision: Revision) -> bool {
        // No race: the caller holds the cache's state lock.
        let is_first = self.missed_from.load(Ordering::Relaxed) == 0;
        if is_first {
            self.missed_from.store(revision.0, Ordering::Release);
        }
        is_first
    }

    /// The first pending revision.
    pub(super) fn missed(&self) -> Option<Revision> {
        let missed = self.missed_from.load(Ordering::Acquire);
        (missed != 0).then_some(Revision(missed))
    }

    /// Returns and clears the first pending revision.
    pub(super) fn take_missed(&self) -> Option<Revision> {
        let missed = self.missed_from.swap(0, Ordering::Acquire);
        (missed != 0).then_some(Revision(missed))
    }

    /// Waits until a revision is pending.
    pub(super) async fn notified(&self) {
        std::future::poll_fn(|context| {
            if self.missed().is_none() {
                self.waker.register(context.waker());
                if self.missed().is_none() {
                    return Poll::Pending;
                }
            }
            Poll::Ready(())
        })
        .await;
    }
}

impl WatcherIndex {
    pub(super) fn add(&mut self, selection: &Selection, notifier: &Arc<Notifier>) -> Registration {
        self.watchers += 1;
        let registration = Registration { number: self.watchers, index_key: index_key(selection) };
        let bucket = match &registration.index_key {
            Some((field, value)) => {
                self.by_field.entry(field).or_default().entry(value.clone()).or_default()
            }
            None => &mut self.others,
        };
        bucket.notifiers.insert(registration.number, Arc::clone(notifier));
        registration
    }

    pub(super) fn remove(&mut self, registration: &Registration) {
        let Some((field, value)) = &registration.index_key else {
            self.others.notifiers.remove(&registration.number);
            return;
        };
        let Some(values) = self.by_field.get_mut(field) else { return };
        if let Some(bucket) = values.get_mut(value) {
            bucket.notifiers.remove(&registration.number);
            if bucket.notifiers.is_empty() {
                values.remove(value);
            }
        }
        if values.is_empty() {
            self.by_field.remove(field);
        }
    }

    /// Notifies the watchers that changes after `before` may concern, and adds those to wake to
    /// `to_wake`. The caller holds the state lock, so a watcher that was not notified has missed
    /// nothing.
    pub(super) fn notify(
        &mut self,
        state: &State,
        before: Revision,
        to_wake: &mut Vec<Arc<Notifier>>,
    ) {
        self.pass += 1;
        if state.floor() > before {
            // Some changes have already left the window, so they may concern any watcher.
            self.notify_all(Revision(before.0 + 1), to_wake);
            return;
        }
        for event in state.window().recent_after(before) {
            for object in [&event.before, &event.now].into_iter().flatten() {
                self.notify_for(object, event.revision, to_wake);
            }
        }
    }

    /// Notifies all watchers of a relist.
    pub(super) fn restart(&mut self, to_wake: &mut Vec<Arc<Notifier>>) {
        self.pass += 1;
        self.notify_all(Revision(1), to_wake);
    }

    fn notify_for(&mut self, object: &Entry, revision: Revision, to_wake: &mut Vec<Arc<Notifier>>) {
        self.others.notify(self.pass, revision, to_wake);
        for (field, values) in &mut self.by_field {
            let mut notify = |value: &str| {
                if let Some(bucket) = values.get_mut(value) {
                    bucket.notify(self.pass, revision, to_wake);
                }
            };
            match *field {
                LABEL_KEY => object.labels.iter().for_each(|(key, _)| notify(key)),
                LABEL_VALUE => object.labels.iter().for_each(|(_, value)| notify(value)),
                _ => notify(object.field(field)),
            }
        }
    }

    fn notify_all(&mut self, revision: Revision, to_wake: &mut Vec<Arc<Notifier>>) {
        let found = self.by_field.values_mut().flat_map(HashMap::values_mut);
        for bucket in found.chain([&mut self.others]) {
            bucket.notify(self.pass, revision, to_wake);
        }
    }
}

impl Bucket {
    fn notify(&mut self, pass: u64, revision: Revision, to_wake: &mut Vec<Arc<Notifier>>) {
        if self.notified != pass {
            self.notified = pass;
            to_wake.extend(
                self.notifiers.values().filter(|notifier| notifier.notify(revision)).cloned(),
            );
        }
    }
}

pub(super) fn wake(to_wake: &[Arc<Notifier>]) {
    for notifier in to_wake {
        notifier.waker.wake();
    }
}

/// An indexed field and the value that `selection` requires of it.
fn index_key(selection: &Selection) -> Option<(&'static str, Box<str>)> {
    let by_field = INDEXED_FIELDS.iter().find_map(|field| {
        let value = match selection.namespace.as_str() {
            namespace if *field == "metadata.namespace" && !namespace.is_empty() => Some(namespace),
            _ => selection.fields.required_value(field),
        };
        value.map(|value| (*field, value.into()))
    });
    by_field.or_else(|| {
        selection.labels.requirements.iter().find_map(|it| match it.operator {
            Operator::Exists => Some((LABEL_KEY, it.key.as_str().into())),
            Operator::Equals => Some((LABEL_VALUE, it.values.first()?.as_str().into())),
            _ => None,
        })
    })
}

#[cfg(test)]
mod tests {
    use kijabi_kinds::catalogue;
    use kijabi_model::selector::FieldSelector;
    use serde_json::json;

    use super::super::state::Delta;
    use super::*;
    use crate::backend::storage::StoreError;

    fn selection(namespace: &str, fields: &str) -> Selection {
        Selection { fields: FieldSelector::parse(fields).unwrap(), ..Selection::all_in(namespace) }
    }

    fn next(state: &State) -> Revision {
        Revision(state.revision().0 + 1)
    }

    fn put(state: &mut State, place: &str, node: &str) {
        let revision = next(state);
        let object = json!({"metadata": {}, "spec": {"nodeName": node}});
        let pods = catalogue::lookup("", "v1", "pods").unwrap();
        let now = Ok(Some(Arc::new(Entry::new(pods, place, revision, &object))));
        state.apply(vec![Delta { revision, place: place.into(), now }], revision);
    }

    #[test]
    fn only_watchers_whose_selector_may_match_are_notified() {
        let wanted = [
            ("", ""),
            ("", "spec.nodeName=n1"),
            ("", "spec.nodeName=n2"),
            ("", "spec.nodeName="),
            ("", "spec.nodeName!=n2"),
            ("", "metadata.namespace=a"),
            ("a", ""),
            ("b", ""),
            ("a", "metadata.name=x"),
            ("a", "metadata.name=y,spec.nodeName=n1"),
            ("", "status.phase=Running,spec.nodeName=n1"),
        ];
        let mut watcher_index = WatcherIndex::default();
        let notifiers: Vec<Arc<Notifier>> = wanted.iter().map(|_| Arc::default()).collect();
        let places: Vec<Registration> = wanted
            .iter()
            .zip(&notifiers)
            .map(|((namespace, fields), notifier)| {
                watcher_index.add(&selection(namespace, fields), notifier)
            })
            .collect();
        let woken = |watcher_index: &mut WatcherIndex, state: &State, before| {
            let mut to_wake = Vec::new();
            watcher_index.notify(state, before, &mut to_wake);
            let notified: Vec<_> =
                notifiers.iter().map(|notifier| notifier.take_missed()).collect();
            assert_eq!(to_wake.len(), notified.iter().flatten().count(), "each is woken once");
            assert!(notified.iter().flatten().all(|missed| *missed == state.revision()));
            (0..notified.len()).filter(|at| notified[*at].is_some()).collect::<Vec<_>>()
        };
        let mut state = State::default();
        for (place, node, concerned) in [
            ("a/x", "n1", &[0, 1, 4, 5, 6, 8, 10][..]),
            ("b/w", "", &[0, 3, 4, 7]),
            ("c/z", "n2", &[0, 2, 4]),
            // Watchers of its previous node see it leave.
            ("c/z", "n1", &[0, 1, 2, 4, 10]),
        ] {
            let before = state.revision();
            put(&mut state, place, node);
            assert_eq!(woken(&mut watcher_index, &state, before), concerned, "{place} {node}");
        }
        let (before, revision) = (state.revision(), next(&state));
        let now = Err(StoreError::Other("unreadable".into()));
        state.apply(vec![Delta { revision, place: "c/z".into(), now }], revision);
        let everybody: Vec<_> = (0..wanted.len()).collect();
        assert_eq!(woken(&mut watcher_index, &state, before), everybody);
        for place in &places {
            watcher_index.remove(place);
        }
        assert!(watcher_index.by_field.is_empty() && watcher_index.others.notifiers.is_empty());
    }
}
