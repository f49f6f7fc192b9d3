//! Works out from events what some revisions have changed, and what has happened to those keys since.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use bytes::Bytes;
use kijabi_archive::{Revisions, is_doomed};
use kijabi_proto::mvccpb::Event;
use kijabi_store_client::{Error, revision_of};

use crate::change::{Change, Content, Reason, State, key_of, put_of};
use crate::store::Store;

pub(crate) struct Ledger {
    pub(crate) revisions: Revisions,
    pub(crate) entries: BTreeMap<Bytes, Entry>,
}

#[derive(Default)]
pub(crate) struct Entry {
    /// Before the first of the revisions that has changed it. Known once that has come.
    before: Option<Content>,
    /// Whether that was the watch's first event of this key, so that only the store has `before`.
    lacks_before: bool,
    has_begun: bool,
    /// As the revisions have left it before another one changed it.
    left: Option<Content>,
    /// Whether they have given it another content after that, so that one of the two is a change.
    has_varied: bool,
    /// Whether another revision has changed it since they began.
    pub(crate) has_later: bool,
    pub(crate) now: Option<Content>,
    /// Of its last event, or 0 if that is unknown.
    pub(crate) revision: i64,
}

impl Ledger {
    pub(crate) fn new(revisions: Revisions) -> Self {
        Self { revisions, entries: BTreeMap::new() }
    }

    /// Announces an event of the archive, which will be noted after the earlier ones of its key.
    pub(crate) fn announce(&mut self, event: &Event) {
        if self.revisions.contains(revision_of(event)) {
            self.entries.entry(Bytes::copy_from_slice(key_of(event))).or_default();
        }
    }

    /// Notes an event of the store's watch, which nothing has announced.
    pub(crate) fn follow(&mut self, event: &Event) {
        let (key, revision) = (key_of(event), revision_of(event));
        if revision <= self.revisions.last() && !self.entries.contains_key(key) {
            let is_creation = put_of(event).is_some_and(|it| it.version == 1);
            let lacks_before = self.revisions.contains(revision) && !is_creation;
            let entry = Entry { lacks_before, ..Entry::default() };
            self.entries.insert(Bytes::copy_from_slice(key), entry);
        }
        self.note(event);
    }

    pub(crate) fn note(&mut self, event: &Event) {
        let Some(entry) = self.entries.get_mut(key_of(event)) else { return };
        let previous = std::mem::replace(&mut entry.now, put_of(event).map(Content::of));
        entry.revision = revision_of(event);
        if !self.revisions.contains(entry.revision) {
            entry.has_later |= entry.has_begun;
            return;
        }
        if !std::mem::replace(&mut entry.has_begun, true) {
            entry.before = previous;
        }
        if entry.has_later {
            entry.has_varied |= entry.now != entry.left;
        } else {
            entry.left.clone_from(&entry.now);
        }
    }

    /// Reads the old values that the watch, which began after `start`, has not shown. A watch can
    /// bring them too, but etcd then reads each alone: in 3.4, for milliseconds after a large deletion.
    pub(crate) async fn complete(&mut self, store: &Store, start: i64) -> anyhow::Result<()> {
        self.entries.retain(|_, it| it.has_begun);
        let lacking = self.entries.iter_mut().filter(|it| it.1.lacks_before);
        let (keys, entries): (Vec<Bytes>, Vec<&mut Entry>) =
            lacking.map(|(key, entry)| (key.clone(), entry)).unzip();
        let records = match store.records(&keys, start).await {
            Err(Error::Compacted) => {
                let revisions = self.revisions.describe();
                bail!("the store has compacted the values before {revisions} meanwhile")
            }
            records => records?,
        };
        for (entry, record) in entries.into_iter().zip(records) {
            entry.before = record.map(|it| it.content);
        }
        Ok(())
    }

    /// The changes in the order of their keys. With `overwrites`, later ones are taken back too.
    pub(crate) fn into_changes(self, overwrites: bool) -> anyhow::Result<Vec<Change>> {
        let revisions = self.revisions.describe();
        ensure!(!self.entries.is_empty(), "none of these keys was changed by {revisions}");
        let changed =
            self.entries.into_iter().filter(|(_, it)| it.has_varied || it.left != it.before);
        let change = |(key, entry): (Bytes, Entry)| {
            let Entry { before, now, revision, has_later, .. } = entry;
            let state = match (&now, &before) {
                _ if now == before => State::Unneeded,
                _ if overwrites => State::Planned,
                (Some(_), _) if has_later => State::Left(Reason::Written(revision)),
                (None, _) if has_later => {
                    State::Left(Reason::Deleted((revision > 0).then_some(revision)))
                }
                (None, Some(it)) if is_doomed(&key, &it.value) => State::Left(Reason::Doomed),
                _ => State::Planned,
            };
            let expected = if now.is_some() { revision } else { 0 };
            Change { key, from: now, to: before, state, expected }
        };
        Ok(changed.map(change).collect())
    }
}
