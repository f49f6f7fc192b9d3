//! What an archive keeps: the chains of its window, and the endings of earlier timelines.

use std::ops::RangeInclusive;

use anyhow::Context as _;
use kijabi_bucket::Folder;

use crate::format::{Dropped, Ending, Header, Snapshot, time};
use crate::index::{Index, read};

/// The sequence numbers that a reader has to look at, according to the last segment.
pub(crate) struct Kept {
    /// Those that were not dropped, the oldest first.
    pub(crate) endings: Vec<Ending>,
    pub(crate) window: RangeInclusive<u64>,
}

/// An unbroken series of revisions that began with a snapshot.
pub(crate) struct Chain {
    /// At least one, the oldest first.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The last segment before the next chain, and its header if that is readable and this chain's.
    pub(crate) end: u64,
    pub(crate) last: Option<Header>,
    pub(crate) is_dropped: bool,
}

impl Kept {
    pub(crate) async fn read(index: &Index, folder: &Folder) -> anyhow::Result<Self> {
        let first = index.segments.keys().next();
        let first =
            first.with_context(|| format!("{} has no segment of an archive", folder.location()))?;
        let (horizon, mut endings) = match index.tail(folder).await? {
            Some(tail) => (tail.header.horizon, tail.header.endings),
            None => (*first, Vec::new()),
        };
        endings.retain(|it| !index.dropped.contains(&Dropped(it.base.chain)));
        Ok(Self { endings, window: horizon.min(index.end())..=index.end() })
    }

    /// In the archive's order.
    pub(crate) fn ranges(&self) -> Vec<RangeInclusive<u64>> {
        self.endings.iter().map(Ending::segments).chain([self.window.clone()]).collect()
    }

    /// The chains of the endings, and then those of the window. A snapshot whose archiver did not
    /// get to write the next segment belongs to none.
    pub(crate) async fn chains(
        &self,
        index: &Index,
        folder: &Folder,
    ) -> anyhow::Result<Vec<Chain>> {
        let begin = |base: Snapshot, end: u64| Chain {
            snapshots: vec![base],
            end,
            last: None,
            is_dropped: index.dropped.contains(&Dropped(base.chain)),
        };
        let mut chains: Vec<Chain> = self.endings.iter().map(|it| begin(it.base, it.end)).collect();
        for snapshot in index.snapshots.keys() {
            let is_ending = self.endings.iter().any(|it| it.base.chain == snapshot.chain);
            if is_ending || snapshot.sequence < *self.window.start() {
                continue;
            }
            if let Some(chain) = chains.iter_mut().find(|it| it.id() == snapshot.chain) {
                chain.snapshots.push(*snapshot);
            } else if self.window.contains(&snapshot.sequence)
                && !read(folder, snapshot.sequence)
                    .await?
                    .is_ok_and(|it| it.header.chain != snapshot.chain)
            {
                if let Some(before) = chains.last_mut() {
                    before.end = before.end.min(snapshot.sequence.saturating_sub(1));
                }
                chains.push(begin(*snapshot, *self.window.end()));
            }
        }
        for chain in &mut chains {
            let last = read(folder, chain.end).await?.ok().map(|it| it.header);
            chain.last = last.filter(|it| it.chain == chain.id());
        }
        Ok(chains)
    }
}

impl Chain {
    pub(crate) fn id(&self) -> u64 {
        self.snapshots[0].chain
    }

    pub(crate) fn timeline(&self) -> u64 {
        self.snapshots[0].timeline
    }

    fn describe(&self) -> String {
        let Snapshot { timeline, revision, time_ms, .. } = self.snapshots[0];
        // The first mark is asked for before the snapshot is complete.
        let end = self.last.as_ref().map(|it| (it.revision, time(it.until.asked_ms.max(time_ms))));
        let end = end.map(|(revision, time)| format!("{revision} ({time})"));
        let end = end.unwrap_or_else(|| "a damaged segment".to_owned());
        format!("timeline {timeline} from revision {revision} ({}) to {end}", time(time_ms))
    }
}

/// The moments of some chains, for a message.
pub(crate) fn describe<'a>(chains: impl IntoIterator<Item = &'a Chain>) -> String {
    chains.into_iter().map(Chain::describe).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Mark;

    #[test]
    fn a_range_of_times_does_not_end_before_it_begins() {
        let base =
            Snapshot { sequence: 1, time_ms: 2_000, revision: 5, timeline: 1, chain: 1, auth: 0 };
        for (asked_ms, end) in [(1_000, "02.000Z)"), (3_000, "03.000Z)")] {
            let until = Mark { asked_ms, answered_ms: asked_ms, revision: 5 };
            let last = Some(Header { revision: 5, until, ..Header::default() });
            let text = Chain { snapshots: vec![base], end: 1, last, is_dropped: false }.describe();
            assert!(text.ends_with(end), "{text}");
        }
    }
}
