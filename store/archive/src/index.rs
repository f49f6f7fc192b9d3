//! What a listing tells of an archive, and its segments in order.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use anyhow::{Context as _, bail};
use futures::{Stream, StreamExt as _, stream};
use kijabi_bucket::Folder;

use crate::format::{Fault, Header, SEGMENT_BYTES_MAX, Segment, Snapshot};

const READS_IN_FLIGHT_MAX: usize = 8;
/// How far back the last readable segment is looked for.
const DAMAGED_TAIL_MAX: usize = 1_000;

/// The files of an archive, with their sizes.
pub(crate) struct Index {
    pub(crate) segments: BTreeMap<u64, u64>,
    pub(crate) snapshots: BTreeMap<Snapshot, u64>,
    pub(crate) others: Vec<String>,
}

/// A segment by its sequence number, or what is wrong with it.
pub(crate) type Read = (u64, Result<Segment, Fault>);

/// An unbroken series of revisions that began with a snapshot.
pub(crate) struct Chain {
    /// At least one, the oldest first.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The last segment before the next chain, and its header if that is readable and this chain's.
    pub(crate) end: u64,
    pub(crate) last: Option<Header>,
}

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

impl Index {
    pub(crate) async fn list(folder: &Folder) -> anyhow::Result<Self> {
        let (mut segments, mut snapshots, mut others) =
            (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for (name, bytes) in folder.list().await? {
            match (Segment::sequence_of(&name), Snapshot::of(&name)) {
                (Some(sequence), _) => drop(segments.insert(sequence, bytes)),
                (_, Some(snapshot)) => drop(snapshots.insert(snapshot, bytes)),
                _ => others.push(name),
            }
        }
        Ok(Self { segments, snapshots, others })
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

    /// The sequence numbers that a reader has to look at.
    pub(crate) async fn kept(&self, folder: &Folder) -> anyhow::Result<RangeInclusive<u64>> {
        let first = self.segments.keys().next();
        let first =
            first.with_context(|| format!("{} has no segment of an archive", folder.location()))?;
        Ok(self.tail(folder).await?.map_or(*first, |it| it.header.horizon).min(self.end())
            ..=self.end())
    }

    /// Reads the segments of a range. Of several missing ones in a row, it has only the first.
    pub(crate) fn stream<'a>(
        &self,
        folder: &'a Folder,
        range: RangeInclusive<u64>,
    ) -> impl Stream<Item = anyhow::Result<Read>> + Unpin + use<'a> {
        let listed = self.segments.keys().flat_map(|it| [*it, it + 1]).chain([*range.start()]);
        let sequences: BTreeSet<u64> = listed.filter(|it| range.contains(it)).collect();
        let one = move |sequence| async move { Ok((sequence, read(folder, sequence).await?)) };
        stream::iter(sequences).map(one).buffered(READS_IN_FLIGHT_MAX)
    }

    /// The kept chains in their order. A snapshot whose archiver did not get to write the next
    /// segment belongs to none.
    pub(crate) async fn chains(&self, folder: &Folder) -> anyhow::Result<Vec<Chain>> {
        let (kept, mut chains) = (self.kept(folder).await?, Vec::<Chain>::new());
        for snapshot in self.snapshots.keys().filter(|it| it.sequence >= *kept.start()) {
            if let Some(chain) =
                chains.iter_mut().find(|it| it.snapshots[0].chain == snapshot.chain)
            {
                chain.snapshots.push(*snapshot);
            } else if kept.contains(&snapshot.sequence)
                && !read(folder, snapshot.sequence)
                    .await?
                    .is_ok_and(|it| it.header.chain != snapshot.chain)
            {
                chains
                    .last_mut()
                    .into_iter()
                    .for_each(|it| it.end = snapshot.sequence.saturating_sub(1));
                chains.push(Chain { snapshots: vec![*snapshot], end: *kept.end(), last: None });
            }
        }
        for chain in &mut chains {
            let last = read(folder, chain.end).await?.ok().map(|it| it.header);
            chain.last = last.filter(|it| it.chain == chain.snapshots[0].chain);
        }
        Ok(chains)
    }
}
