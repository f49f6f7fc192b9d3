//! Reads a list page from the store, where the cache cannot serve it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use futures::future::BoxFuture;

use super::{Collector, Entry, Listing, Selection, Source, WatchCache};
use crate::backend::storage::{KeyRange, Pages, Record, Revision, StoreError};
use crate::base::offload;
use crate::base::status::ApiError;
use crate::base::turn::Turn;

/// The selected objects of a page.
pub(crate) struct StoredPage {
    pub(crate) entries: Listing,
    pub(crate) last: Option<Arc<Entry>>,
    pub(crate) revision: Revision,
    /// Objects after a full page, selected or not.
    pub(crate) behind: i64,
}

/// The selected objects at one revision.
struct Selected {
    cache: Arc<WatchCache>,
    range: KeyRange,
    selection: Selection,
    revision: Revision,
    /// The limit of the next read, from the sizes of the previous one's objects.
    objects: AtomicI64,
}

impl WatchCache {
    /// At most `limit` objects from `start`, which is relative to `range`.
    pub(crate) async fn page_from_store(
        self: &Arc<Self>,
        (range, selection): (KeyRange, &Selection),
        start: &str,
        at: Option<Revision>,
        limit: usize,
    ) -> Result<StoredPage, StoreError> {
        let mut pages =
            Pages::new(&self.client, &range).starting_at(range.key_at(start)).at(at).small(1);
        let (mut revision, mut behind) = (Revision::default(), 0);
        let (mut found, mut turn) = (Collector::default(), Turn::begin());
        'pages: while let Some(page) = pages.next().await? {
            revision = page.revision;
            for (seen, record) in (1..).zip(&page.records) {
                if let Some(entry) = self.selected(record, selection, &mut turn).await? {
                    found.push(entry);
                }
                if found.count() == limit {
                    behind = page.count - seen;
                    break 'pages;
                }
            }
        }
        let (cache, selection, last) = (self.clone(), selection.clone(), found.last().cloned());
        let source = Selected { cache, range, selection, revision, objects: AtomicI64::new(1) };
        Ok(StoredPage { entries: found.finish(Arc::new(source)), last, revision, behind })
    }

    /// The record's entry, if it is selected. It is the cache's own if that has the same state.
    async fn selected(
        &self,
        record: &Record,
        selection: &Selection,
        turn: &mut Turn,
    ) -> Result<Option<Arc<Entry>>, StoreError> {
        turn.yield_if_over().await;
        let Some(place) = self.range.rest_of(&record.key) else { return Ok(None) };
        let is_same = |entry: &Arc<Entry>| {
            let [head, tail] = entry.encoded.stored();
            entry.revision == record.revision && record.value.strip_prefix(head) == Some(tail)
        };
        let entry = match self.get("", place).ok().flatten().filter(is_same) {
            Some(cached) => cached,
            None => {
                offload::before_read(record.value.len()).await;
                Arc::new(Entry::read(&self.kind, place, record)?)
            }
        };
        Ok(selection.matches(&entry).then_some(entry))
    }
}

impl Source for Selected {
    fn after<'a>(&'a self, place: &'a str) -> BoxFuture<'a, Result<Vec<Arc<Entry>>, ApiError>> {
        Box::pin(async move {
            let mut pages = Pages::new(&self.cache.client, &self.range)
                .starting_at(self.cache.range.key_at(&format!("{place}\0")))
                .at(Some(self.revision))
                .small(self.objects.load(Ordering::Relaxed));
            let (mut entries, mut turn) = (Vec::new(), Turn::begin());
            while entries.is_empty()
                && let Some(page) = pages.next().await?
            {
                for record in &page.records {
                    entries.extend(self.cache.selected(record, &self.selection, &mut turn).await?);
                }
            }
            self.objects.store(pages.next_limit(), Ordering::Relaxed);
            Ok(entries)
        })
    }
}
