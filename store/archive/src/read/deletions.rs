//! Finds the revisions at which keys were deleted.

use bytes::Bytes;
use futures::TryStreamExt as _;
use kijabi_bucket::Folder;
use kijabi_machine::KeyRange;
use kijabi_machine::Row;

use super::Replay;
use crate::format::{Mark, Segment};
use crate::index::Index;

/// The result of a search.
#[derive(Debug, Default)]
pub struct Deletions {
    /// In the archive's order.
    pub found: Vec<Deletion>,
    /// The revisions that the archiver could not get.
    pub gaps: Vec<String>,
    /// The segments that could not be searched.
    pub faults: Vec<String>,
}

/// A revision that has deleted some of the keys.
#[derive(Debug)]
pub struct Deletion {
    /// Its timeline.
    pub timeline: u64,
    /// The keys still exist at the one before.
    pub revision: i64,
    /// It happened between these times.
    pub between_ms: (u64, u64),
    /// How many it has deleted.
    pub keys: u64,
    /// The first of them.
    pub first_key: Bytes,
}

/// Searches all segments. `key` and `range_end` are as in a request.
pub async fn deletions(folder: &Folder, key: &[u8], range_end: &[u8]) -> anyhow::Result<Deletions> {
    let (index, range) = (Index::list(folder).await?, KeyRange::of(key, range_end));
    let mut segments = index.stream(folder, index.kept(folder).await?);
    let (mut result, mut replay, mut before) =
        (Deletions::default(), Replay::default(), Mark::default());
    // Those from here on have no later mark yet.
    let mut undated = 0;
    while let Some((sequence, read)) = segments.try_next().await? {
        let segment = match read {
            Ok(segment) => segment,
            Err(fault) => {
                result
                    .faults
                    .push(format!("{} {fault}", folder.location().join(&Segment::name(sequence))));
                replay = Replay::default();
                continue;
            }
        };
        let (header, found) = (&segment.header, &mut result.found);
        if !header.reason.is_empty() {
            result.gaps.push(format!(
                "before revision {} of timeline {}: {}",
                header.after + 1,
                header.timeline,
                header.reason
            ));
            undated = found.len();
        }
        replay.visit(&segment, |event, sub| {
            let (row, record) = Row::of_event(event, sub);
            if !row.tombstone || !range.contains(&record.key) {
                return Ok(());
            }
            let (timeline, revision) = (header.timeline, row.main);
            match found.last_mut().filter(|it| (it.timeline, it.revision) == (timeline, revision)) {
                Some(last) => last.keys += 1,
                None => {
                    let earlier =
                        header.marks.iter().rfind(|it| it.revision < revision).unwrap_or(&before);
                    let (between_ms, first_key) = (
                        (earlier.asked_ms, header.written_ms),
                        Bytes::copy_from_slice(&record.key),
                    );
                    found.push(Deletion { timeline, revision, between_ms, keys: 1, first_key });
                }
            }
            Ok(())
        })?;
        while let Some(deletion) = found.get_mut(undated)
            && let Some(later) = header.marks.iter().find(|it| it.revision >= deletion.revision)
        {
            deletion.between_ms.1 = deletion.between_ms.1.min(later.answered_ms);
            undated += 1;
        }
        before = header.until;
    }
    Ok(result)
}
