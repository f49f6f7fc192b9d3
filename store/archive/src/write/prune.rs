//! Gives up the moments before the window, except for the last ones of timelines that have ended.
//!
//! Files are removed only below the horizon of a segment that is already durable, and the horizon
//! moves only to a snapshot that was read back whole. The segment that moves it also names the
//! endings that stay below it.

use std::time::Duration;

use anyhow::{bail, ensure};
use kijabi_bucket::Folder;

use super::Archiver;
use super::checked::Checked;
use super::files::Files;
use crate::format::{Dropped, Ending, Header, Snapshot};
use crate::index::{self, Index};
use crate::kept::{self, Chain, Kept};

const DROPPED: &str = "`kijabi backup drop` has given up the timeline of this chain.\n";

/// What the next segments of a chain are to give up.
#[derive(Default)]
pub(super) struct Horizon {
    chain: u64,
    sequence: u64,
    endings: Vec<Ending>,
}

impl Horizon {
    pub(super) fn apply(&self, header: &mut Header) {
        if self.chain == header.chain && self.sequence > header.horizon {
            header.horizon = self.sequence;
            header.endings.clone_from(&self.endings);
        }
    }
}

pub(super) async fn run(
    archiver: &Archiver,
    index: &Index,
    last: &Header,
    checked: &mut Checked,
) -> anyhow::Result<()> {
    // First, because the destination may be full.
    let removed = archiver.files.remove(&given_up(index, last)).await;
    for name in &index.others {
        archiver.folder.remove_if_abandoned(name).await?;
    }
    if let Some(sequence) = next_horizon(archiver, index, last, checked).await? {
        let endings = endings_below(archiver, index, sequence, checked).await?;
        *archiver.horizon.lock() = Horizon { chain: last.chain, sequence, endings };
    }
    removed
}

/// The files that nothing needs once `last` is durable.
fn given_up(index: &Index, last: &Header) -> Index {
    let is_needed = |snapshot: &Snapshot| {
        snapshot.sequence >= last.horizon || last.endings.iter().any(|it| it.base == *snapshot)
    };
    let endings = last.endings.iter().map(|it| it.base);
    let needed: Vec<_> = index.snapshots.keys().copied().filter(is_needed).chain(endings).collect();
    let mut files = index.clone();
    files.snapshots.retain(|it, _| !is_needed(it));
    files.segments.retain(|sequence, _| {
        *sequence < last.horizon && !last.endings.iter().any(|it| it.segments().contains(sequence))
    });
    files.dropped.retain(|Dropped(chain)| needed.iter().all(|it| it.chain != *chain));
    files
}

/// Whether the whole window can be restored from the snapshot whose segment is `first`.
fn is_before_window(first: &Header, last: &Header, keep: Duration) -> bool {
    Duration::from_millis(last.archived_ms.saturating_sub(first.archived_ms)) >= keep
}

async fn next_horizon(
    archiver: &Archiver,
    index: &Index,
    last: &Header,
    checked: &mut Checked,
) -> anyhow::Result<Option<u64>> {
    let keep = last.window();
    let is_old = |it: &&Snapshot| {
        it.sequence > last.horizon
            && Duration::from_millis(last.until.asked_ms.saturating_sub(it.time_ms)) >= keep
    };
    for base in index.snapshots.keys().rev().filter(is_old).copied().collect::<Vec<_>>() {
        let first = index::read(&archiver.folder, base.sequence).await?;
        if first.is_ok_and(|it| {
            it.header.chain == base.chain && is_before_window(&it.header, last, keep)
        }) && checked.is_whole(archiver, base).await?
        {
            return Ok(Some(base.sequence));
        }
    }
    Ok(None)
}

/// An ending for each timeline that is wholly below the horizon and was not dropped.
async fn endings_below(
    archiver: &Archiver,
    index: &Index,
    horizon: u64,
    checked: &mut Checked,
) -> anyhow::Result<Vec<Ending>> {
    let kept = Kept::read(index, &archiver.folder).await?;
    let chains = kept.chains(index, &archiver.folder).await?;
    let timelines: Vec<&[Chain]> = chains.chunk_by(|a, b| a.timeline() == b.timeline()).collect();
    let mut endings = Vec::new();
    for timeline in timelines {
        let last = &timeline[timeline.len() - 1];
        if last.end >= horizon || last.is_dropped || archiver.files.is_dropped(last.id()).await? {
            continue;
        }
        let known = kept.endings.iter().find(|it| it.base.chain == last.id()).copied();
        endings.push(match known {
            Some(ending) => ending,
            None => ending_of(archiver, timeline, checked).await?,
        });
    }
    Ok(endings)
}

/// From the timeline's last snapshot that is whole. If none is, the last one stays for whatever can
/// be saved from it.
async fn ending_of(
    archiver: &Archiver,
    timeline: &[Chain],
    checked: &mut Checked,
) -> anyhow::Result<Ending> {
    let mut endings = Vec::new();
    for chain in timeline {
        endings.extend(chain.snapshots.iter().map(|it| Ending { base: *it, end: chain.end }));
    }
    endings.reverse();
    for ending in &endings {
        if checked.is_whole(archiver, ending.base).await? {
            return Ok(*ending);
        }
    }
    Ok(endings[0])
}

/// Gives up a timeline that has ended. Returns whether its files are gone. Those in the window stay
/// until an archiver prunes them, since a hole there would be taken for damage.
pub async fn drop_timeline(folder: &Folder, timeline: u64) -> anyhow::Result<bool> {
    let index = Index::list(folder).await?;
    let kept = Kept::read(&index, folder).await?;
    let chains = kept.chains(&index, folder).await?;
    let own: Vec<&Chain> = chains.iter().filter(|it| it.timeline() == timeline).collect();
    let Some(last) = own.last() else {
        bail!("the archive does not have timeline {timeline}. It has: {}", kept::describe(&chains));
    };
    ensure!(last.end < index.end(), "timeline {timeline} is the archive's last, and has not ended");
    for chain in &own {
        folder.create(&Dropped(chain.id()).name(), DROPPED.into()).await?;
    }
    let Some(ending) = kept.endings.iter().find(|it| it.base.chain == last.id()) else {
        return Ok(false);
    };
    let files = Index {
        snapshots: [(ending.base, 0)].into(),
        segments: index
            .segments
            .into_iter()
            .filter(|it| ending.segments().contains(&it.0))
            .collect(),
        ..Index::default()
    };
    Files::new(folder.clone()).remove(&files).await.map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_is_archived_time() {
        let (first, mut last) = (Header::default(), Header::default());
        let mut write = |segments: u64, after_ms: u64, interval_ms: u64| {
            (0..segments).for_each(|_| last.stamp(last.written_ms + after_ms, interval_ms));
            is_before_window(&first, &last, Duration::from_secs(3_600))
        };
        assert!(!write(50, 60_000, 60_000));
        assert!(!write(100, 1_000, 60_000), "segments were full before their time");
        assert!(!write(1, 1 << 30, 600_000), "after a long stop, with a longer interval");
        assert!(write(1, 600_000, 600_000));
    }

    #[test]
    fn an_ending_stays_below_the_horizon_and_a_drop_for_as_long_as_its_chain() {
        let snapshot = |sequence, chain| Snapshot { sequence, chain, ..Snapshot::default() };
        let snapshots = [snapshot(1, 1), snapshot(3, 1), snapshot(5, 2), snapshot(7, 3)];
        let index = Index {
            segments: (1..=8).map(|it| (it, 1)).collect(),
            snapshots: snapshots.map(|it| (it, 1)).into(),
            dropped: [1, 2, 3].map(Dropped).into(),
            others: Vec::new(),
        };
        let endings = vec![Ending { base: snapshots[1], end: 4 }];
        let files = given_up(&index, &Header { horizon: 7, endings, ..Header::default() });
        assert_eq!(Vec::from_iter(files.segments.into_keys()), [1, 2, 5, 6]);
        assert_eq!(Vec::from_iter(files.snapshots.into_keys()), [snapshots[0], snapshots[2]]);
        assert_eq!(Vec::from_iter(files.dropped), [Dropped(2)]);
    }
}
