//! The objects of one list, in bounded memory.
//!
//! A list from the store or the history is read to its end before the response begins, which needs
//! the continue token and any error. It keeps its first objects and those that the cache holds
//! anyway. The rest is read again as it is sent, and checked against the first reading.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::vec::IntoIter;

use futures::future::BoxFuture;

use super::{Entry, take_batch};
use crate::base::limits::{LIST_OWN_BYTES_MAX, LIST_PIECE_BYTES};
use crate::base::offload;
use crate::base::status::ApiError;
use crate::base::turn::Turn;

/// Where the objects of a list can be read again.
pub(crate) trait Source: Send + Sync {
    /// The next few objects after the one at `place`; none only at the end.
    fn after<'a>(&'a self, place: &'a str) -> BoxFuture<'a, Result<Vec<Arc<Entry>>, ApiError>>;
}

/// The objects that have yet to be taken.
#[derive(Clone, Default)]
pub(crate) struct Listing {
    held: IntoIter<Arc<Entry>>,
    /// The objects that follow. The last one is wanted.
    dropped: VecDeque<Mark>,
    /// Their source, and the place of the object before them.
    source: Option<(Arc<dyn Source>, Box<str>)>,
}

/// What remains of a dropped object.
#[derive(Clone, Copy)]
struct Mark {
    digest: u16,
    is_wanted: bool,
}

/// Builds a [`Listing`] from the first reading.
#[derive(Default)]
pub(crate) struct Collector {
    held: Vec<Arc<Entry>>,
    own_bytes: usize,
    dropped: VecDeque<Mark>,
    last: Option<Arc<Entry>>,
}

fn digest(entry: &Entry) -> u16 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(&entry.place) as u16
}

impl Collector {
    pub(crate) fn push(&mut self, entry: Arc<Entry>) {
        if self.own_bytes > LIST_OWN_BYTES_MAX {
            self.dropped.push_back(Mark { digest: digest(&entry), is_wanted: true });
        } else {
            if Arc::strong_count(&entry) == 1 {
                self.own_bytes += size_of::<Entry>() + entry.encoded.bytes().len();
            }
            self.held.push(entry.clone());
        }
        self.last = Some(entry);
    }

    pub(crate) fn count(&self) -> usize {
        self.held.len() + self.dropped.len()
    }

    pub(crate) fn last(&self) -> Option<&Arc<Entry>> {
        self.last.as_ref()
    }

    pub(crate) fn finish(self, source: Arc<dyn Source>) -> Listing {
        let source = self.held.last().map(|last| (source, last.place.clone()));
        Listing { held: self.held.into_iter(), dropped: self.dropped, source }
    }
}

impl From<Vec<Arc<Entry>>> for Listing {
    fn from(entries: Vec<Arc<Entry>>) -> Self {
        Self { held: entries.into_iter(), ..Self::default() }
    }
}

impl Listing {
    pub(crate) fn is_empty(&self) -> bool {
        self.held.len() == 0 && self.dropped.is_empty()
    }

    /// Takes objects until their JSON has `bytes`, and at least one unless none is left.
    pub(crate) async fn next_batch(&mut self, bytes: usize) -> Result<Vec<Arc<Entry>>, ApiError> {
        while self.held.len() == 0 && !self.dropped.is_empty() {
            self.read_again().await?;
        }
        let batch = take_batch(&mut self.held, bytes);
        let largest = batch.iter().map(|entry| entry.encoded.bytes().len()).max();
        offload::before_read(largest.unwrap_or_default()).await;
        Ok(batch)
    }

    /// What `of` gives for each object.
    pub(crate) async fn map<T>(&self, of: impl Fn(&Entry) -> T) -> Result<Vec<T>, ApiError> {
        let (mut rest, mut results, mut turn) = (self.clone(), Vec::new(), Turn::begin());
        while !rest.is_empty() {
            turn.yield_if_over().await;
            let batch = rest.next_batch(LIST_PIECE_BYTES).await?;
            results.extend(batch.iter().map(|entry| of(entry)));
        }
        Ok(results)
    }

    /// Keeps the objects whose verdict, in their order, is true.
    pub(crate) fn retain(&mut self, verdicts: Vec<bool>) {
        let mut verdicts = verdicts.into_iter();
        let held = self.held.by_ref().filter(|_| verdicts.next() == Some(true));
        self.held = held.collect::<Vec<_>>().into_iter();
        for mark in self.dropped.iter_mut().filter(|mark| mark.is_wanted) {
            mark.is_wanted = verdicts.next() == Some(true);
        }
        let end = self.dropped.iter().rposition(|mark| mark.is_wanted);
        self.dropped.truncate(end.map_or(0, |last| last + 1));
    }

    async fn read_again(&mut self) -> Result<(), ApiError> {
        let changed = || ApiError::generic("the objects have changed while they were listed");
        let (source, after) = self.source.as_mut().ok_or_else(changed)?;
        let entries = source.after(after).await?;
        after.clone_from(&entries.last().ok_or_else(changed)?.place);
        let mut wanted = Vec::new();
        for entry in entries {
            let Some(mark) = self.dropped.pop_front() else { break };
            if mark.digest != digest(&entry) {
                return Err(changed());
            }
            wanted.extend(mark.is_wanted.then_some(entry));
        }
        self.held = wanted.into_iter();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::backend::storage::Revision;

    /// Objects with these numbers, of which a list can keep about four.
    struct Numbers(Vec<usize>);

    fn entry(number: usize) -> Arc<Entry> {
        let kind = kijabi_kinds::catalogue::lookup("", "v1", "configmaps").unwrap();
        let object = json!({"metadata": {}, "data": {"a": "x".repeat(LIST_OWN_BYTES_MAX / 4)}});
        Arc::new(Entry::new(kind, &number.to_string(), Revision(1), &object))
    }

    fn number(entry: &Entry) -> usize {
        entry.place.parse().unwrap()
    }

    impl Source for Numbers {
        fn after<'a>(&'a self, place: &'a str) -> BoxFuture<'a, Result<Vec<Arc<Entry>>, ApiError>> {
            let later = self.0.iter().filter(|it| **it > place.parse::<usize>().unwrap());
            Box::pin(std::future::ready(Ok(later.copied().take(2).map(entry).collect())))
        }
    }

    fn listing(first: impl Iterator<Item = Arc<Entry>>, second: &[usize]) -> Listing {
        let mut collector = Collector::default();
        first.for_each(|entry| collector.push(entry));
        collector.finish(Arc::new(Numbers(second.to_vec())))
    }

    #[tokio::test]
    async fn what_was_dropped_is_read_again_and_filtered() {
        let mut all = listing((0..9).map(entry), &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(all.held.len(), 4);
        assert_eq!(all.map(number).await.unwrap(), [0, 1, 2, 3, 4, 5, 6, 7, 8]);
        for wanted in [&[1, 3, 6, 7][..], &[1, 7], &[]] {
            all.retain(all.map(|it| wanted.contains(&number(it))).await.unwrap());
            assert_eq!(all.map(number).await.unwrap(), wanted);
            assert_eq!(all.is_empty(), wanted.is_empty());
        }
    }

    #[tokio::test]
    async fn another_second_reading_fails_the_list() {
        for second in [&[4, 6][..], &[4, 5, 6, 7], &[6, 7, 8]] {
            let all = listing([0, 1, 2, 3, 4, 6, 7].into_iter().map(entry), second);
            assert!(all.map(number).await.is_err(), "{second:?}");
        }
    }

    #[test]
    fn objects_that_the_cache_holds_are_not_read_again() {
        let cached: Vec<_> = (0..9).map(entry).collect();
        assert_eq!(listing(cached.iter().cloned(), &[]).held.len(), 9);
    }
}
