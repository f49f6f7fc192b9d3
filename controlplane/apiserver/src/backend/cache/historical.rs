//! Serves a list page at an earlier revision, by undoing the window's later changes.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::RangeBounds;
use std::sync::Arc;

use super::packed::Version;
use super::state::State;
use super::{Entry, Selection, WatchCache};
use crate::backend::storage::Revision;
use crate::base::limits::LIST_OWN_BYTES_MAX;

/// The selected objects of a page.
#[derive(Debug)]
pub(crate) struct HistoricalPage {
    pub(crate) entries: Vec<Arc<Entry>>,
    /// Objects after a full page, selected or not.
    pub(crate) behind: usize,
}

impl WatchCache {
    /// At most `limit` objects at revision `at`, from `start`, which is relative to the selection's
    /// namespace. `None` if the window does not cover `at`, or too much would have to be unpacked.
    pub(crate) fn page_at(
        &self,
        at: Revision,
        selection: &Selection,
        start: &str,
        limit: usize,
    ) -> Option<HistoricalPage> {
        self.serves_reads().then(|| page(&self.state.read(), at, selection, start, limit))?
    }
}

fn page(
    state: &State,
    at: Revision,
    selection: &Selection,
    start: &str,
    limit: usize,
) -> Option<HistoricalPage> {
    let objects = state.rewindable_to(at)?;
    // The first change after `at` holds the state at `at`.
    let mut previous: BTreeMap<&str, Option<Version>> = BTreeMap::new();
    let from = super::place(&selection.namespace, start);
    // `0` is the character after the slash.
    let to = format!("{}0", selection.namespace);
    let to = if selection.namespace.is_empty() { Unbounded } else { Excluded(to.as_str()) };
    let places: (Bound<&str>, _) = (Included(&from), to);
    for (place, before) in state.window().undone(at) {
        if RangeBounds::<str>::contains(&places, place) {
            previous.entry(place).or_insert(before);
        }
    }
    let is_selected = |entry: &&Arc<Entry>| selection.matches(entry);
    let now = objects.range::<str, _>(places).map(|(_, entry)| entry);
    let unchanged = now.filter(|entry| entry.revision <= at).filter(is_selected).take(limit);
    let changed = previous.values().flatten().filter(|was| selection.matches(was.outline()));
    let (mut entries, mut unpacked) = (unchanged.cloned().collect::<Vec<_>>(), 0);
    for version in changed.take(limit) {
        let entry = version.entry();
        if matches!(version, Version::Packed(_)) {
            unpacked += entry.encoded.bytes().len();
        }
        if unpacked > LIST_OWN_BYTES_MAX {
            return None;
        }
        entries.push(entry);
    }
    entries.sort_unstable_by(|one, other| one.place.cmp(&other.place));
    entries.truncate(limit);
    let behind = entries.last().filter(|_| entries.len() == limit).map_or(0, |last| {
        let rest = (Excluded(&*last.place), to);
        let changed = previous.range::<str, _>(rest);
        let existed = changed.clone().filter(|(_, was)| was.is_some()).count();
        let exist = changed.filter(|(place, _)| objects.contains_key(**place)).count();
        objects.range::<str, _>(rest).count() + existed - exist
    });
    Some(HistoricalPage { entries, behind })
}

#[cfg(test)]
mod tests {
    use kijabi_model::selector::LabelSelector;

    use super::super::state::Delta;
    use super::*;
    use crate::backend::storage::StoreError;

    const PLACES: [&str; 7] = ["a-b/x", "a/x", "a/y", "a/z", "a0/x", "b/x", "b/y"];

    fn change(state: &mut State, place: &str, label: Option<usize>) {
        let revision = Revision(state.revision().0 + 1);
        let kind = kijabi_kinds::catalogue::lookup("", "v1", "configmaps").unwrap();
        let entry = |label: usize| {
            let object = serde_json::json!({"metadata": {"labels": {"l": label.to_string()}}});
            Arc::new(Entry::new(kind, place, revision, &object))
        };
        let delta = Delta { revision, place: place.into(), now: Ok(label.map(entry)) };
        state.apply(vec![delta], revision);
    }

    fn versions<'a>(entries: impl IntoIterator<Item = &'a Arc<Entry>>) -> Vec<(String, Revision)> {
        entries.into_iter().map(|entry| (entry.place.to_string(), entry.revision)).collect()
    }

    #[test]
    fn every_page_is_a_part_of_the_snapshot_of_its_time() {
        let (mut state, mut snapshots) = (State::listed(Vec::new(), Revision(1)), Vec::new());
        for step in 0..60_usize {
            let place = PLACES[step * step / 3 % PLACES.len()];
            let is_removal = step % 3 == 0 && state.get("", place).unwrap().is_some();
            change(&mut state, place, (!is_removal).then_some(step % 2));
            snapshots.push(state.snapshot(&Selection::default()).unwrap());
        }
        let asked = [("", "", ""), ("", "a/x\0", "l=1"), ("a", "", "l=0"), ("a", "x\0", "")];
        for snapshot in &snapshots {
            for ((namespace, start, labels), limit) in
                asked.into_iter().flat_map(|one| [1, 2, usize::MAX].map(|limit| (one, limit)))
            {
                let labels = LabelSelector::parse(labels).unwrap();
                let selection = Selection { labels, ..Selection::all_in(namespace) };
                let (from, all) =
                    (crate::backend::cache::place(namespace, start), Selection::all_in(namespace));
                let mut rest =
                    snapshot.entries.iter().filter(|it| all.matches(it) && *it.place >= *from);
                let wanted = versions(rest.by_ref().filter(|it| selection.matches(it)).take(limit));
                let found = page(&state, snapshot.revision, &selection, start, limit).unwrap();
                assert_eq!((versions(&found.entries), found.behind), (wanted, rest.count()));
            }
        }
    }

    #[test]
    fn a_revision_that_is_not_fully_cached_falls_back_to_the_store() {
        let mut state = State::listed(Vec::new(), Revision(5));
        let is_known =
            |state: &State, at| page(state, Revision(at), &Selection::default(), "", 1).is_some();
        assert_eq!([4, 5, 6].map(|at| is_known(&state, at)), [false, true, false]);
        let why = StoreError::Corrupt { key: "/registry/pods/a/x".into(), why: "bad".into() };
        let broken = Delta { revision: Revision(6), place: "a/x".into(), now: Err(why) };
        state.apply(vec![broken], Revision(6));
        assert!(!is_known(&state, 6));
        change(&mut state, "a/x", Some(0));
        assert_eq!([6, 7].map(|at| is_known(&state, at)), [false, true]);
    }
}
