//! An index of watchers, so that a change wakes only those that it may concern.
//!
//! Nearly every watcher requires one name, node or namespace, and is indexed by it. A woken watcher
//! still applies its full selectors. Both the old and the new object are looked up, because leaving
//! a selection is an event too.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::Poll;

use futures::task::AtomicWaker;

use super::state::State;
use super::{Entry, Selection};
use crate::backend::storage::Revision;

/// The most selective field comes first.
const FOUND_BY: &[&str] = &[
    "metadata.name",
    "spec.nodeName",
    "involvedObject.uid",
    "involvedObject.name",
    "metadata.namespace",
];

/// Wakes one watcher.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    /// The first revision with an undelivered event for the watcher, or 0.
    missed_from: AtomicI64,
    waker: AtomicWaker,
}

/// A cache's watchers, by the field value that they require.
#[derive(Debug, Default)]
pub(super) struct Interest {
    by_field: BTreeMap<&'static str, HashMap<Box<str>, Watching>>,
    /// Watchers that require no indexed field.
    others: Watching,
    watchers: u64,
    pass: u64,
}

/// A watcher's position in the index.
#[derive(Debug)]
pub(super) struct Place {
    number: u64,
    demand: Option<(&'static str, Box<str>)>,
}

/// Watchers that require the same value.
#[derive(Debug, Default)]
struct Watching {
    /// The last pass that notified them. They will see that pass's later changes anyway.
    told: u64,
    alarms: BTreeMap<u64, Arc<Alarm>>,
}

impl Alarm {
    /// Records an event at `revision`, unless an earlier one is pending. Returns whether the
    /// watcher must be woken.
    fn tell(&self, revision: Revision) -> bool {
        // No race: the caller holds the cache's state lock.
        let news = self.missed_from.load(Ordering::Relaxed) == 0;
        if news {
            self.missed_from.store(revision.0, Ordering::Release);
        }
        news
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
    pub(super) async fn told(&self) {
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

impl Interest {
    pub(super) fn add(&mut self, selection: &Selection, alarm: &Arc<Alarm>) -> Place {
        self.watchers += 1;
        let place = Place { number: self.watchers, demand: demand(selection) };
        let watching = match &place.demand {
            Some((field, value)) => {
                self.by_field.entry(field).or_default().entry(value.clone()).or_default()
            }
            None => &mut self.others,
        };
        watching.alarms.insert(place.number, Arc::clone(alarm));
        place
    }

    pub(super) fn remove(&mut self, place: &Place) {
        let Some((field, value)) = &place.demand else {
            self.others.alarms.remove(&place.number);
            return;
        };
        let Some(values) = self.by_field.get_mut(field) else { return };
        if let Some(watching) = values.get_mut(value) {
            watching.alarms.remove(&place.number);
            if watching.alarms.is_empty() {
                values.remove(value);
            }
        }
        if values.is_empty() {
            self.by_field.remove(field);
        }
    }

    /// Notifies the watchers that changes after `before` may concern, and adds those to wake to
    /// `asleep`. The caller holds the state lock, so a watcher that was not notified has missed
    /// nothing.
    pub(super) fn tell(&mut self, state: &State, before: Revision, asleep: &mut Vec<Arc<Alarm>>) {
        self.pass += 1;
        if state.floor() > before {
            // Some changes have already left the window, so they may concern any watcher.
            self.tell_all(Revision(before.0 + 1), asleep);
            return;
        }
        for event in state.window().young_after(before) {
            for object in [&event.before, &event.now].into_iter().flatten() {
                self.tell_of(object, event.revision, asleep);
            }
        }
    }

    /// Notifies all watchers of a relist.
    pub(super) fn restart(&mut self, asleep: &mut Vec<Arc<Alarm>>) {
        self.pass += 1;
        self.tell_all(Revision(1), asleep);
    }

    fn tell_of(&mut self, object: &Entry, revision: Revision, asleep: &mut Vec<Arc<Alarm>>) {
        self.others.tell(self.pass, revision, asleep);
        for (field, values) in &mut self.by_field {
            if let Some(watching) = values.get_mut(object.field(field)) {
                watching.tell(self.pass, revision, asleep);
            }
        }
    }

    fn tell_all(&mut self, revision: Revision, asleep: &mut Vec<Arc<Alarm>>) {
        let found = self.by_field.values_mut().flat_map(HashMap::values_mut);
        for watching in found.chain([&mut self.others]) {
            watching.tell(self.pass, revision, asleep);
        }
    }
}

impl Watching {
    fn tell(&mut self, pass: u64, revision: Revision, asleep: &mut Vec<Arc<Alarm>>) {
        if self.told != pass {
            self.told = pass;
            asleep.extend(self.alarms.values().filter(|alarm| alarm.tell(revision)).cloned());
        }
    }
}

pub(super) fn wake(asleep: &[Arc<Alarm>]) {
    for alarm in asleep {
        alarm.waker.wake();
    }
}

/// An indexed field and the value that `selection` requires of it.
fn demand(selection: &Selection) -> Option<(&'static str, Box<str>)> {
    FOUND_BY.iter().find_map(|field| {
        let value = match selection.namespace.as_str() {
            namespace if *field == "metadata.namespace" && !namespace.is_empty() => Some(namespace),
            _ => selection.fields.required_value(field),
        };
        value.map(|value| (*field, value.into()))
    })
}

#[cfg(test)]
mod tests {
    use kijabi_meta::catalogue;
    use kijabi_meta::selector::FieldSelector;
    use serde_json::json;

    use super::super::state::Arrival;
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
        state.apply(vec![Arrival { revision, place: place.into(), now }], revision);
    }

    #[test]
    fn only_those_are_woken_who_may_select_the_object() {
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
        let mut interest = Interest::default();
        let alarms: Vec<Arc<Alarm>> = wanted.iter().map(|_| Arc::default()).collect();
        let places: Vec<Place> = wanted
            .iter()
            .zip(&alarms)
            .map(|((namespace, fields), alarm)| interest.add(&selection(namespace, fields), alarm))
            .collect();
        let woken = |interest: &mut Interest, state: &State, before| {
            let mut asleep = Vec::new();
            interest.tell(state, before, &mut asleep);
            let told: Vec<_> = alarms.iter().map(|alarm| alarm.take_missed()).collect();
            assert_eq!(asleep.len(), told.iter().flatten().count(), "each is woken once");
            assert!(told.iter().flatten().all(|missed| *missed == state.revision()));
            (0..told.len()).filter(|at| told[*at].is_some()).collect::<Vec<_>>()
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
            assert_eq!(woken(&mut interest, &state, before), concerned, "{place} {node}");
        }
        let (before, revision) = (state.revision(), next(&state));
        let now = Err(StoreError::Other("unreadable".into()));
        state.apply(vec![Arrival { revision, place: "c/z".into(), now }], revision);
        let everybody: Vec<_> = (0..wanted.len()).collect();
        assert_eq!(woken(&mut interest, &state, before), everybody);
        for place in &places {
            interest.remove(place);
        }
        assert!(interest.by_field.is_empty() && interest.others.alarms.is_empty());
    }
}
