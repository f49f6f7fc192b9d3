//! Finds the largest recent deletions and overwrites of a range of keys.

use std::cmp::Reverse;
use std::collections::HashSet;

use bytes::Bytes;
use kijabi_archive::{Advice, Adviser, History, Revisions, Written, is_one_series};
use kijabi_bucket::Folder;
use kijabi_machine::KeyRange;
use kijabi_proto::etcdserverpb::RangeRequest;
use kijabi_proto::mvccpb::Event;
use kijabi_store_client::{Error, revision_of};

use crate::change::{key_of, put_of};
use crate::feed::Feed;
use crate::store::Store;

/// Of each kind.
const FOUND_MAX: usize = 5;
/// For each 1,000 revisions that etcd sends, it reads all later ones, and its writes wait meanwhile.
const STORE_REVISIONS_MAX: i64 = 100_000;

/// Revisions that may be one mistake.
#[derive(Debug)]
pub struct Found {
    /// The revisions to undo.
    pub revisions: Revisions,
    /// How many keys they have deleted or overwritten.
    pub keys: u64,
    /// One of them.
    pub first_key: Bytes,
    /// When the last of them was archived.
    pub time_ms: Option<u64>,
    /// The prefix to undo them on, if that is wider than the keys that were asked for.
    pub prefix: Option<&'static [u8]>,
    /// Whether they have deleted a Kubernetes namespace, of which no part is worth undoing alone.
    is_namespace: bool,
}

impl Found {
    /// Its revision, if that is the only one and has changed several keys.
    fn bulk_revision(&self) -> Option<i64> {
        let first = self.revisions.first();
        (self.keys > 1 && first == self.revisions.last()).then_some(first)
    }
}

/// The result of a search. The largest come first, and of equal ones the latest. But a revision with
/// several keys comes before a series that has it, whose others may be those of other clients.
#[derive(Debug, Default)]
pub struct Listing {
    /// The revisions that have deleted keys.
    pub deletions: Vec<Found>,
    /// Those that have overwritten keys.
    pub overwrites: Vec<Found>,
    /// The first and the last revision of each part of the history that was searched.
    pub searched: Vec<(i64, i64)>,
    /// The archive's files that could not be read.
    pub faults: Vec<String>,
}

/// Searches the store's archive, and then as much of its own history as it can bear.
pub async fn list(mut store: Store, archive: Option<&Folder>) -> anyhow::Result<Listing> {
    let asked = (store.key.clone(), store.range_end.clone());
    let mut listing = Listing::default();
    let mut search: Option<Search> = None;
    if let Some(folder) = archive {
        let history = History::of_store(folder, store.cluster_id).await?;
        for first in history.beginnings() {
            let mut next = Search::new(&asked, first);
            let reached = history.replay(first, i64::MAX, |it, at| next.note(it, at)).await?;
            next.last = reached.revision;
            listing.faults.extend(reached.fault);
            if let Some(ended) = search.replace(next) {
                ended.finish(&mut listing);
            }
        }
    }
    let head = store.head().await?;
    let archived = search.as_ref().map_or(1, |it| it.last);
    anyhow::ensure!(
        archived <= head,
        "this is the archive of another store, or this one was restored or emptied: the archive is at \
         revision {archived}, and the store only at {head}"
    );
    let first = archived.max(head - STORE_REVISIONS_MAX);
    let first = store.compacted_past(first).await?.unwrap_or(first);
    if let Some(ended) = search.take_if(|it| it.last < first) {
        ended.finish(&mut listing);
    }
    let mut search = search.unwrap_or_else(|| Search::new(&asked, first));
    widen(&mut store).await?;
    let mut feed = Feed::after(first);
    feed.until(&mut store, head, |event| search.note(event, None)).await?;
    search.last = feed.through;
    search.finish(&mut listing);
    put_parts_first(&mut listing.deletions);
    put_parts_first(&mut listing.overwrites);
    Ok(listing)
}

/// Turns to the keys that the advice on a namespace needs, if the user may read them.
async fn widen(store: &mut Store) -> Result<(), Error> {
    let Some(prefix @ [start @ .., last]) = Adviser::scope(&store.key, &store.range_end) else {
        return Ok(());
    };
    let key = Bytes::from_static(prefix);
    let range_end = Bytes::from([start, &[last + 1]].concat());
    let all = RangeRequest { key, range_end, count_only: true, ..Default::default() };
    match store.range(all.clone()).await {
        Ok(_) => (store.key, store.range_end) = (all.key, all.range_end),
        Err(Error::Denied { .. }) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// The search of one unbroken part of the history.
struct Search {
    asked: (Bytes, Bytes),
    /// The revision before its first event, and its last one.
    first: i64,
    last: i64,
    adviser: Adviser,
    /// The overwrites of the last revision, and those of different keys that have followed each other.
    revision: Overwrites,
    series: Overwrites,
    overwrites: Vec<Found>,
    /// The deletions of the last revision that had any, and the largest of several keys before it.
    deletion: Option<Found>,
    bulk_deletions: Vec<Found>,
}

#[derive(Default)]
struct Overwrites {
    keys: HashSet<Bytes>,
    first_key: Bytes,
    first: i64,
    last: i64,
    written: Option<Written>,
}

impl Overwrites {
    fn add(&mut self, key: &Bytes, revision: i64, written: Option<Written>) {
        if self.keys.is_empty() {
            self.first = revision;
            self.first_key = key.clone();
        }
        self.keys.insert(key.clone());
        self.last = revision;
        self.written = written;
    }

    /// Begins again, and returns what it had.
    fn take(&mut self) -> Option<Found> {
        let Self { keys, first_key, first, last, written } = std::mem::take(self);
        (!keys.is_empty()).then(|| Found {
            revisions: Revisions::between(first, last),
            keys: keys.len() as u64,
            first_key,
            time_ms: written.map(|it| it.time_ms),
            prefix: None,
            is_namespace: false,
        })
    }
}

impl Search {
    fn new(asked: &(Bytes, Bytes), first: i64) -> Self {
        Self {
            asked: asked.clone(),
            first,
            last: first,
            adviser: Adviser::new(&asked.0, &asked.1, first),
            revision: Overwrites::default(),
            series: Overwrites::default(),
            overwrites: Vec::new(),
            deletion: None,
            bulk_deletions: Vec::new(),
        }
    }

    fn note(&mut self, event: &Event, written: Option<Written>) {
        self.adviser.note(event, written);
        let (key, revision) = (key_of(event), revision_of(event));
        if !KeyRange::of(&self.asked.0, &self.asked.1).contains(key) {
            return;
        }
        if put_of(event).is_none() {
            self.note_deletion(key, revision, written);
        }
        let is_overwrite = put_of(event).is_some_and(|it| it.version > 1);
        if !is_overwrite
            || self.series.keys.contains(key)
            || !is_one_series((self.series.last, self.series.written), (revision, written))
        {
            self.end_series();
        }
        if revision != self.revision.last {
            self.overwrites.extend(self.revision.take());
            keep_largest(&mut self.overwrites);
        }
        if is_overwrite {
            let key = Bytes::copy_from_slice(key);
            self.revision.add(&key, revision, written);
            self.series.add(&key, revision, written);
        }
    }

    fn note_deletion(&mut self, key: &[u8], revision: i64, written: Option<Written>) {
        if self.deletion.as_ref().is_some_and(|it| it.revisions.last() != revision) {
            self.end_deletion();
        }
        let deletion = self.deletion.get_or_insert_with(|| Found {
            revisions: Revisions::between(revision, revision),
            keys: 0,
            first_key: Bytes::copy_from_slice(key),
            time_ms: written.map(|it| it.time_ms),
            prefix: None,
            is_namespace: false,
        });
        deletion.keys += 1;
    }

    fn end_deletion(&mut self) {
        self.bulk_deletions.extend(self.deletion.take().filter(|it| it.keys > 1));
        keep_largest(&mut self.bulk_deletions);
    }

    fn end_series(&mut self) {
        let series = self.series.take();
        self.overwrites.extend(series.filter(|it| it.revisions.first() < it.revisions.last()));
    }

    fn finish(mut self, listing: &mut Listing) {
        self.end_series();
        self.end_deletion();
        listing.overwrites.extend(self.overwrites.into_iter().chain(self.revision.take()));
        let scope = Adviser::scope(&self.asked.0, &self.asked.1);
        let found = |advice: Advice| Found {
            revisions: advice.revisions,
            keys: advice.keys,
            first_key: advice.first_key,
            time_ms: advice.written.map(|it| it.time_ms),
            prefix: scope.filter(|_| advice.is_namespace),
            is_namespace: advice.is_namespace,
        };
        let advised: Vec<Found> = self.adviser.finish().into_iter().map(found).collect();
        // The advice has such a revision only together with the deletions that followed it.
        self.bulk_deletions.retain(|bulk| {
            let revision = bulk.revisions.first();
            let series = advised.iter().filter(|it| it.revisions.contains(revision));
            series.clone().next().is_some()
                && series.clone().all(|it| !it.is_namespace && it.bulk_revision().is_none())
        });
        listing.deletions.extend(advised.into_iter().chain(self.bulk_deletions));
        keep_largest(&mut listing.deletions);
        keep_largest(&mut listing.overwrites);
        listing.searched.extend((self.first < self.last).then_some((self.first + 1, self.last)));
    }
}

fn keep_largest(found: &mut Vec<Found>) {
    found.sort_by_key(|it| Reverse((it.keys, it.revisions.last())));
    found.truncate(FOUND_MAX);
}

fn put_parts_first(found: &mut [Found]) {
    for at in 1..found.len() {
        let Some(revision) = found[at].bulk_revision() else { continue };
        let has_it = |it: &Found| !it.is_namespace && it.revisions.contains(revision);
        if let Some(series) = found[..at].iter().position(has_it) {
            found[series..=at].rotate_right(1);
        }
    }
}
