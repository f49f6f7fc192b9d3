//! Reads the backend's rows on several threads, in ranges of revisions of about equal size.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use super::row::Row;
use crate::state::StateError;

/// Several parts per thread balance the load, since their sizes are only estimates.
const PARTS_PER_THREAD: i64 = 4;
/// Minimum revisions per part. It is low because one revision may have thousands of rows.
const PART_REVISIONS_MIN: i64 = 100;

/// Divides all revisions into consecutive parts, which may be empty, and returns the results of
/// `read` in their order. It gets a part's first revision, that of the next part, and a value that
/// its thread keeps between parts.
///
/// No part begins after `last`. `estimate` gives the bytes between two keys of rows.
pub fn read_in_parts<S: Default, T: Send>(
    last: i64,
    threads: usize,
    estimate: impl Fn(&[u8], &[u8]) -> u64,
    read: impl Fn(i64, Option<i64>, &mut S) -> Result<T, StateError> + Sync,
) -> Result<Vec<T>, StateError> {
    let parts = (threads as i64 * PARTS_PER_THREAD).min(last / PART_REVISIONS_MIN).max(1);
    let bytes_before = |revision| estimate(&Row::first_key_of(0), &Row::first_key_of(revision));
    let split_points = split_points(last, parts, bytes_before);
    let next = AtomicUsize::new(0);
    // Each thread claims the next part when it becomes free.
    let claim = || -> Result<Vec<(usize, T)>, StateError> {
        let (mut kept, mut results) = (S::default(), Vec::new());
        loop {
            let part = next.fetch_add(1, Ordering::Relaxed);
            let Some(&start) = split_points.get(part) else { return Ok(results) };
            results.push((part, read(start, split_points.get(part + 1).copied(), &mut kept)?));
        }
    };
    let mut results = Vec::new();
    for claimed in run_parallel((0..threads.min(split_points.len())).map(|_| &claim))? {
        results.extend(claimed?);
    }
    results.sort_unstable_by_key(|(part, _)| *part);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

/// Runs each job on its own thread.
pub(super) fn run_parallel<T: Send>(
    jobs: impl Iterator<Item = impl FnOnce() -> T + Send>,
) -> Result<Vec<T>, StateError> {
    thread::scope(|scope| {
        let start = |job| {
            let started = thread::Builder::new().name("scan".into()).spawn_scoped(scope, job);
            started.map_err(|error| StateError(format!("no thread to read the state: {error}")))
        };
        let threads: Vec<_> = jobs.map(start).collect::<Result<_, _>>()?;
        let panicked = |_| StateError("a thread that reads the state panicked".into());
        threads.into_iter().map(|thread| thread.join().map_err(panicked)).collect()
    })
}

/// The start revisions of parts of about equal size in bytes. Revision counts are a poor measure,
/// because one revision may have a single row or thousands.
///
/// `bytes_before` is an estimate that can change between calls as RocksDB compacts. Each boundary
/// is therefore searched once, starting at the previous one.
fn split_points(last: i64, parts: i64, bytes_before: impl Fn(i64) -> u64) -> Vec<i64> {
    let all = bytes_before(i64::MAX);
    let mut split_points = vec![0];
    let mut previous = 0;
    for part in 1..parts {
        let target = all / parts.unsigned_abs() * part.unsigned_abs();
        let (mut from, mut to) = (previous, last);
        if target == 0 {
            from = last / parts * part;
            to = from;
        }
        while from < to {
            let middle = from.midpoint(to);
            if bytes_before(middle) < target {
                from = middle + 1;
            } else {
                to = middle;
            }
        }
        previous = from;
        split_points.push(from);
    }
    split_points
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_balanced_by_size() {
        // A few large revisions followed by many small ones.
        let sizes = [vec![1000; 10], vec![1; 990]].concat();
        let before = |revision: i64| sizes.iter().take(revision as usize).sum();
        assert_eq!(split_points(1000, 4, before), [0, 3, 6, 9]);
        // Without estimates, split by revision count.
        assert_eq!(split_points(1000, 4, |_| 0), [0, 250, 500, 750]);
    }

    /// Parts never overlap or leave gaps, whatever the estimates.
    #[test]
    fn split_points_stay_sorted_when_estimates_change() {
        let calls = std::cell::Cell::new(0_u64);
        let erratic = |revision: i64| {
            calls.set(calls.get() + 1);
            revision.unsigned_abs().wrapping_mul(calls.get().wrapping_mul(0x9e37_79b9)) >> 16
        };
        for _ in 0..100 {
            let split_points = split_points(1000, 8, erratic);
            assert_eq!((split_points.len(), split_points.first()), (8, Some(&0)));
            assert!(split_points.is_sorted(), "{split_points:?}");
        }
    }
}
