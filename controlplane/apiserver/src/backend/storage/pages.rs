//! Reads a range in pages, all at one revision.
//!
//! etcd limits a page only by count, so each page's count is estimated from the previous page's
//! object sizes. An oversized response is retried with fewer objects.

use bytes::Bytes;

use super::{Client, KeyRange, Page, Revision, StoreError};
use crate::base::limits::{
    LIST_READ_BYTES, STORE_PAGE_BYTES, STORE_PAGE_OBJECTS_FIRST, STORE_PAGE_OBJECTS_MAX,
};

/// The factor by which a small page may exceed the one before, whose few objects say little.
const GROWTH_MAX: i64 = 32;
/// A small page has at least this fraction of the rest, because etcd counts the rest for each page.
const SHARE_MIN: i64 = 128;

/// A range that is being read.
#[derive(Debug)]
pub(crate) struct Pages<'a> {
    client: &'a Client,
    range: &'a KeyRange,
    /// Where the next page begins; `None` at the end.
    from: Option<Bytes>,
    at: Option<Revision>,
    objects: i64,
    is_small: bool,
}

impl<'a> Pages<'a> {
    /// The pages of `range`, at the present revision.
    pub(crate) fn new(client: &'a Client, range: &'a KeyRange) -> Self {
        let from = Some(range.start());
        Self { client, range, from, at: None, objects: STORE_PAGE_OBJECTS_FIRST, is_small: false }
    }

    /// Begins at `key` instead.
    pub(crate) fn starting_at(self, key: Bytes) -> Self {
        Self { from: Some(key), ..self }
    }

    /// Reads at `revision`, or at the present one.
    pub(crate) fn at(self, revision: Option<Revision>) -> Self {
        Self { at: revision, ..self }
    }

    /// Reads small pages, for a client's request, of which many run at once. The first has `objects`.
    pub(crate) fn small(self, objects: i64) -> Self {
        Self { objects, is_small: true, ..self }
    }

    /// The most objects that the next page would have.
    pub(crate) fn next_limit(&self) -> i64 {
        self.objects
    }

    /// The next page; `None` after the last. The first one may be empty. All have the revision that
    /// is read.
    pub(crate) async fn next(&mut self) -> Result<Option<Page>, StoreError> {
        let Some(from) = self.from.take() else { return Ok(None) };
        let mut page = loop {
            match self.client.page(self.range, from.clone(), self.objects, self.at).await {
                Err(StoreError::AnswerTooLarge(_)) if self.objects > 1 => {
                    self.objects = (self.objects / 8).max(1);
                }
                read => break read?,
            }
        };
        // Later responses carry the store's current revision, not the one that was read.
        page.revision = *self.at.get_or_insert(page.revision);
        if let Some(last) = page.records.last().filter(|_| page.has_more()) {
            self.from = Some([&last.key[..], b"\0"].concat().into());
        }
        let mut objects = objects_after(&page, STORE_PAGE_BYTES);
        if self.is_small {
            let few = objects_after(&page, LIST_READ_BYTES).max(page.count / SHARE_MIN);
            objects = objects.min(few).min(self.objects * GROWTH_MAX);
        }
        self.objects = objects;
        Ok(Some(page))
    }
}

/// The limit of a page of `target` bytes, assuming objects of the same size as in `page`.
fn objects_after(page: &Page, target: usize) -> i64 {
    let bytes: usize = page.records.iter().map(|one| one.key.len() + one.value.len()).sum();
    let each = (bytes / page.records.len().max(1)).max(1);
    i64::try_from(target / each)
        .map_or(STORE_PAGE_OBJECTS_MAX, |objects| objects.clamp(1, STORE_PAGE_OBJECTS_MAX))
}
