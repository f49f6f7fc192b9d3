//! Finds the chain and the revision of a moment.
//!
//! Events have no times. A time resolves to the revision of the last mark that was answered by then,
//! so the result never has a later write, and may lack those since that mark.

use std::fmt;

use anyhow::{bail, ensure};

use crate::flags::Moment;
use crate::format::{Header, Mark, Snapshot, time};
use crate::kept::{Chain, describe};

/// A time is refused if it may lack the writes of more than this.
pub(super) const INEXACT_MS_MAX: u64 = 5_000;

/// A moment to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The end of the archive.
    Last,
    /// The keys as this revision left them.
    Revision(i64),
    /// In milliseconds since 1970.
    Time(u64),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Last => f.write_str("the last moment"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(ms) => f.write_str(&time(*ms)),
        }
    }
}

impl Target {
    pub(super) fn of(moment: Moment) -> Self {
        moment.to.map(Self::Time).or(moment.to_revision.map(Self::Revision)).unwrap_or(Self::Last)
    }

    /// Whether a replay onto the snapshot can get there.
    pub(super) fn is_after(self, snapshot: &Snapshot) -> bool {
        match self {
            Self::Last => true,
            Self::Revision(revision) => snapshot.revision <= revision,
            Self::Time(ms) => snapshot.time_ms <= ms,
        }
    }

    /// The chain that has the moment. If a clock was set back, the later one counts.
    pub(super) fn chain(self, chains: &[Chain], timeline: Option<u64>) -> anyhow::Result<&Chain> {
        let reaches = |at: usize| match (self, &chains[at].last, chains.get(at + 1)) {
            (Self::Revision(revision), Some(last), _) => revision <= last.revision,
            (Self::Time(ms), Some(last), _) => ms <= last.until.answered_ms,
            // The end is damaged, and the replay will tell how far it gets.
            (Self::Time(ms), None, Some(next)) => ms < next.snapshots[0].time_ms,
            _ => true,
        };
        let mut found: Vec<&Chain> =
            (0..chains.len()).filter(|at| reaches(*at)).map(|at| &chains[at]).collect();
        found.retain(|it| {
            self.is_after(&it.snapshots[0]) && timeline.is_none_or(|wanted| wanted == it.timeline())
        });
        let Some(&last) = found.last() else {
            ensure!(!chains.is_empty(), "the archive has no snapshot");
            let within = timeline.map(|it| format!(" in timeline {it}")).unwrap_or_default();
            bail!("the archive does not have {self}{within}. It has: {}", describe(chains));
        };
        // The last timeline may be an emptied store, or the abandoned side of a split cluster.
        found.retain(|it| self != Self::Last || !it.is_dropped);
        if found.iter().all(|it| it.timeline() == last.timeline()) {
            return Ok(last);
        }
        let all = describe(found);
        ensure!(self == Self::Last, "several timelines have {self}, so give --timeline: {all}");
        bail!(
            "the store was restored, emptied or replaced, so give --timeline, or give up the earlier \
             ones with `kijabi backup drop`: {all}"
        )
    }
}

/// How far the segments after a snapshot have got towards a target.
pub(super) struct Progress {
    target: Target,
    pub(super) revision: i64,
    /// The last mark that is not past the target, and the first one that is.
    pub(super) before: Mark,
    next: Option<Mark>,
    written_ms: u64,
}

impl Progress {
    pub(super) fn new(target: Target, base: &Snapshot) -> Self {
        let before = Mark { asked_ms: 0, answered_ms: base.time_ms, revision: base.revision };
        Self { target, revision: base.revision, before, next: None, written_ms: base.time_ms }
    }

    pub(super) fn add(&mut self, header: &Header) {
        (self.revision, self.written_ms) = (self.revision.max(header.revision), header.written_ms);
        for mark in &header.marks {
            let is_past = match self.target {
                Target::Last => false,
                Target::Revision(revision) => mark.revision > revision,
                Target::Time(ms) => mark.answered_ms > ms && mark.revision > self.before.revision,
            };
            if is_past {
                self.next = self.next.or(Some(*mark));
            } else if mark.revision >= self.before.revision {
                self.before = *mark;
            }
        }
    }

    pub(super) fn is_reached(&self) -> bool {
        match self.target {
            Target::Last => false,
            Target::Revision(revision) => self.revision >= revision,
            Target::Time(ms) => self.next.is_some() || self.before.asked_ms >= ms,
        }
    }

    /// The revision. It has all that was acknowledged before the first time, and nothing that began
    /// after the second. The first is 0 if it is unknown.
    pub(super) fn resolve(&self) -> anyhow::Result<(i64, u64, u64)> {
        let Self { target, before, next, .. } = *self;
        let exactly = |revision: i64| {
            let later = next.map_or(self.written_ms, |it| it.answered_ms);
            let until_ms = if before.revision == revision && before.asked_ms > 0 {
                before.answered_ms
            } else {
                later
            };
            (revision, before.asked_ms, until_ms)
        };
        match target {
            Target::Last => Ok(exactly(self.revision)),
            Target::Revision(revision) => {
                ensure!(self.is_reached(), "the archive ends at revision {}", self.revision);
                Ok(exactly(revision))
            }
            Target::Time(ms) if ms.saturating_sub(before.asked_ms) <= INEXACT_MS_MAX => {
                Ok((before.revision, before.asked_ms.min(ms), ms))
            }
            Target::Time(_) => {
                let next = next.unwrap_or(Mark {
                    answered_ms: self.written_ms,
                    revision: self.revision,
                    ..before
                });
                bail!(
                    "{target} cannot be resolved to a revision: the archiver did not hear from the source between {} \
                     (revision {}) and {} (revision {}). Give one of these times, or --to-revision",
                    time(before.answered_ms),
                    before.revision,
                    time(next.answered_ms),
                    next.revision
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_resolves_to_a_revision_without_later_writes_or_is_refused() {
        let marks = [(1_000, 5), (1_250, 5), (1_500, 8), (60_000, 8), (60_250, 9), (90_000, 20)];
        let marks = marks.map(|(asked_ms, revision)| Mark {
            asked_ms,
            answered_ms: asked_ms + 10,
            revision,
        });
        let header = Header { revision: 20, marks: marks.to_vec(), ..Header::default() };
        let base =
            Snapshot { sequence: 1, time_ms: 1_010, revision: 5, timeline: 1, chain: 1, auth: 0 };
        for (ms, resolved) in [
            (1_100, Some((5, 1_100))),
            (1_505, Some((5, 1_250))),
            // Nothing was written while the archiver was off.
            (30_000, Some((8, 30_000))),
            (65_250, Some((9, 60_250))),
            (65_251, None),
        ] {
            let mut progress = Progress::new(Target::Time(ms), &base);
            progress.add(&header);
            assert!(progress.is_reached());
            assert_eq!(progress.resolve().ok().map(|it| (it.0, it.1)), resolved, "{ms}");
        }
    }
}
