//! The files of an archive, and its segments in order.
//!
//! A listing is only a hint: it may be cut short or out of date. What it lacks is asked for by name.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use anyhow::{bail, ensure};
use futures::{Stream, StreamExt as _, stream};
use kijabi_bucket::Folder;

use crate::format::{Dropped, Fault, NOTE, SEGMENT_BYTES_MAX, Segment, Snapshot};

const READS_IN_FLIGHT_MAX: usize = 8;
/// How far back the last readable segment is looked for.
const DAMAGED_TAIL_MAX: usize = 1_000;
/// How many segments a listing may lack.
const UNLISTED_MAX: usize = 10_000;

/// The files of an archive, with their sizes.
#[derive(Clone, Default)]
pub(crate) struct Index {
    pub(crate) segments: BTreeMap<u64, u64>,
    pub(crate) snapshots: BTreeMap<Snapshot, u64>,
    pub(crate) dropped: BTreeSet<Dropped>,
    pub(crate) others: Vec<String>,
}

/// A segment by its sequence number, or what is wrong with it.
pub(crate) type Read = (u64, Result<Segment, Fault>);

/// Whether a file's name is that of a segment or a snapshot.
pub fn is_own(name: &str) -> bool {
    Segment::sequence_of(name).is_some() || Snapshot::of(name).is_some()
}

/// An error means that the destination did not answer, which says nothing about the segment.
pub(crate) async fn read(folder: &Folder, sequence: u64) -> anyhow::Result<Result<Segment, Fault>> {
    let file = folder.read(&Segment::name(sequence), SEGMENT_BYTES_MAX).await?;
    let segment = file.ok_or(Fault::Missing).and_then(|it| Segment::decode(it.into()));
    Ok(match segment {
        Ok(it) if it.header.sequence != sequence => Err(Fault::Damaged("it was renamed")),
        Err(newer @ Fault::Newer(_)) => bail!("{} {newer}", Segment::name(sequence)),
        segment => segment,
    })
}

fn unlisted(folder: &Folder, name: &str) -> String {
    format!("the listing of {} is incomplete: it lacks {name}", folder.location())
}

impl Index {
    /// Lists the files, and makes sure that no segment follows the last one.
    pub(crate) async fn list(folder: &Folder) -> anyhow::Result<Self> {
        let mut index = Self::as_listed(folder).await?;
        // A bucket lists the note after the archive's other files.
        let lacks_note = !index.has_note() && folder.has(NOTE).await?;
        if !lacks_note && index.add_unlisted(folder).await? == 0 {
            return Ok(index);
        }
        // An archiver may have written meanwhile, and only a listing shows a new snapshot.
        let has_note = lacks_note || index.has_note();
        index = Self::as_listed(folder).await?;
        ensure!(index.has_note() || !has_note, unlisted(folder, NOTE));
        index.add_unlisted(folder).await?;
        Ok(index)
    }

    async fn as_listed(folder: &Folder) -> anyhow::Result<Self> {
        let mut index = Self::default();
        for (name, bytes) in folder.list().await? {
            if let Some(sequence) = Segment::sequence_of(&name) {
                index.segments.insert(sequence, bytes);
            } else if let Some(snapshot) = Snapshot::of(&name) {
                index.snapshots.insert(snapshot, bytes);
            } else if let Some(dropped) = Dropped::of(&name) {
                index.dropped.insert(dropped);
            } else {
                index.others.push(name);
            }
        }
        Ok(index)
    }

    fn has_note(&self) -> bool {
        self.others.iter().any(|it| it == NOTE)
    }

    /// Asks for the segment after each unbroken run of them. Returns how many it has found.
    async fn add_unlisted(&mut self, folder: &Folder) -> anyhow::Result<usize> {
        let after = self.segments.keys().map(|it| it + 1);
        let mut wanted: Vec<u64> = after.filter(|it| !self.segments.contains_key(it)).collect();
        wanted.extend(self.segments.is_empty().then_some(1));
        let mut found = 0;
        while let Some(sequence) = wanted.pop() {
            let name = Segment::name(sequence);
            let Some(file) = folder.read(&name, SEGMENT_BYTES_MAX).await? else { continue };
            found += 1;
            ensure!(found <= UNLISTED_MAX, unlisted(folder, &name));
            self.segments.insert(sequence, file.len() as u64);
            wanted.extend(Some(sequence + 1).filter(|it| !self.segments.contains_key(it)));
        }
        Ok(found)
    }

    /// The highest sequence number of a segment; 0 for none.
    pub(crate) fn end(&self) -> u64 {
        self.segments.last_key_value().map_or(0, |it| *it.0)
    }

    /// The last segment that is readable.
    pub(crate) async fn tail(&self, folder: &Folder) -> anyhow::Result<Option<Segment>> {
        for sequence in self.segments.keys().rev().take(DAMAGED_TAIL_MAX) {
            if let Ok(segment) = read(folder, *sequence).await? {
                return Ok(Some(segment));
            }
        }
        Ok(None)
    }

    /// Reads the segments of a range. Of several missing ones in a row, it has only the first.
    pub(crate) fn stream<'a>(
        &self,
        folder: &'a Folder,
        range: RangeInclusive<u64>,
    ) -> impl Stream<Item = anyhow::Result<Read>> + Unpin + use<'a> {
        let listed = self.segments.keys().flat_map(|it| [*it, it + 1]).chain([*range.start()]);
        let within = listed.filter(|it| range.contains(it));
        let sequences: BTreeMap<u64, bool> =
            within.map(|it| (it, self.segments.contains_key(&it))).collect();
        let one = move |(sequence, is_listed): (u64, bool)| async move {
            let segment = read(folder, sequence).await?;
            // Otherwise those after it might be passed over.
            ensure!(is_listed || segment.is_err(), unlisted(folder, &Segment::name(sequence)));
            Ok((sequence, segment))
        };
        stream::iter(sequences).map(one).buffered(READS_IN_FLIGHT_MAX)
    }
}
