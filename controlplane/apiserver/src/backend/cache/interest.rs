//! Which watchers a change wakes.
//!
//! Owns: the look-up from an object to the watchers that may have selected it. Must not know: how
//! watchers read. It only narrows down: nearly every watcher demands a name, a node or a namespace, and is found by
//! it however many others there are; whoever is woken judges each event by its whole selection. An
//! object is looked up as it was and as it is, since leaving a selection is news, too.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::Poll;

use futures::task::AtomicWaker;

use super::state::State;
use super::{Entry, Selection};
use crate::backend::storage::Revision;

/// The fields by which watchers are found, the most telling first.
const FOUND_BY: &[&str] = &[
    "metadata.name",
    "spec.nodeName",
    "involvedObject.uid",
    "involvedObject.name",
    "metadata.namespace",
];

/// What wakes one watcher.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    /// The first revision with something for the watcher that it has not taken; 0 for none.
    missed_from: AtomicI64,
    waker: AtomicWaker,
}

/// The watchers of a cache, by what they demand.
#[derive(Debug, Default)]
pub(super) struct Interest {
    by_field: BTreeMap<&'static str, HashMap<Box<str>, Watching>>,
    /// Those who demand nothing by which they could be found.
    others: Watching,
    watchers: u64,
    pass: u64,
}

/// A watcher's place among the others.
#[derive(Debug)]
pub(super) struct Place {
    number: u64,
    demand: Option<(&'static str, Box<str>)>,
}

/// Those who demand the same.
#[derive(Debug, Default)]
struct Watching {
    /// The last pass in which they were told: they will see all of its later changes, too.
    told: u64,
    alarms: BTreeMap<u64, Arc<Alarm>>,
}

// === impl Alarm ===

impl Alarm {
    /// There is something for the watcher at `revision`, unless it was told of an earlier one.
    /// Returns whether it is to be woken.
    fn tell(&self, revision: Revision) -> bool {
        // Only whoever holds the lock of the cache's state tells.
        let news = self.missed_from.load(Ordering::Relaxed) == 0;
        if news {
            self.missed_from.store(revision.0, Ordering::Release);
        }
        news
    }

    /// The first revision that the watcher was told of and has not taken.
    pub(super) fn missed(&self) -> Option<Revision> {
        let missed = self.missed_from.load(Ordering::Acquire);
        (missed != 0).then_some(Revision(missed))
    }

    /// The same, taken.
    pub(super) fn take_missed(&self) -> Option<Revision> {
        let missed = self.missed_from.swap(0, Ordering::Acquire);
        (missed != 0).then_some(Revision(missed))
    }

    /// Waits until the watcher is told of something that it has not taken.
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

// === impl Interest ===

impl Interest {
    /// A watcher of `selection` wants to be told.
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

    /// That watcher is gone.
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

    /// Tells whoever may have selected something that has changed after `before`, and adds those to be
    /// woken to `asleep`. The caller holds the lock of the state: a watcher that is not told has
    /// nothing to look for.
    pub(super) fn tell(&mut self, state: &State, before: Revision, asleep: &mut Vec<Arc<Alarm>>) {
        self.pass += 1;
        if state.floor() > before {
            // Some changes cannot be told, so nobody knows whom they concern.
            self.tell_all(Revision(before.0 + 1), asleep);
            return;
        }
        for event in state.window().young_after(before) {
            for object in [&event.before, &event.now].into_iter().flatten() {
                self.tell_of(object, event.revision, asleep);
            }
        }
    }

    /// Tells everybody that the cache was filled anew.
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

/// Wakes those who were told.
pub(super) fn wake(asleep: &[Arc<Alarm>]) {
    for alarm in asleep {
        alarm.waker.wake();
    }
}

/// The value of a field that each selected object has.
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
            // Whoever had selected it by its node hears that it has left.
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
