//! Reads a whole archive, and tells which moments it can restore.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use futures::TryStreamExt as _;
use kijabi_bucket::Folder;
use serde::{Serialize, Serializer};

use super::moment::INEXACT_MS_MAX;
use crate::format::{Header, Mark, Segment, Snapshot, time};
use crate::index::Index;
use crate::kept::Kept;
use crate::snapshot;

/// The state of an archive.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// What can be restored, in the archive's order.
    pub spans: Vec<Span>,
    /// What the archiver could not get: revisions between two spans, and times within one.
    pub gaps: Vec<String>,
    /// The timelines that have ended, and whose last moments stay until they are dropped.
    pub ended: BTreeSet<u64>,
    /// The files that are missing or damaged.
    pub faults: Vec<String>,
    /// How many are kept.
    pub snapshots: usize,
    /// How many are kept.
    pub segments: usize,
    /// The size of both.
    pub bytes: u64,
}

/// Every revision from one moment to another.
#[derive(Debug, Serialize)]
pub struct Span {
    /// It is one more after each restore of the source.
    pub timeline: u64,
    /// Its first moment.
    pub from: Point,
    /// Its last moment.
    pub to: Point,
}

/// A revision, and a time that resolves to it or to one just before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Point {
    /// The source's revision.
    pub revision: i64,
    /// In milliseconds since 1970.
    #[serde(rename = "time", serialize_with = "as_text")]
    pub time_ms: u64,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn as_text<S: Serializer>(ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&time(*ms))
}

struct Walk<'a> {
    folder: &'a Folder,
    report: Report,
    /// The snapshots that are whole.
    bases: Vec<Snapshot>,
    /// The chain of the last span and its last mark, while that goes on.
    open: Option<(u64, Mark)>,
    /// Whether a fault accounts for the segments up to the next span.
    is_explained: bool,
}

/// Checks every file. An object that is a snapshot passes through `work_dir`.
pub async fn verify(folder: &Folder, work_dir: &Path) -> anyhow::Result<Report> {
    let index = Index::list(folder).await?;
    let kept = Kept::read(&index, folder).await?;
    let mut walk = Walk {
        folder,
        report: Report::default(),
        bases: Vec::new(),
        open: None,
        is_explained: false,
    };
    let chains = kept.chains(&index, folder).await?;
    let last = chains.last().map(|it| it.timeline());
    let ended = chains.iter().filter(|it| !it.is_dropped && Some(it.timeline()) != last);
    walk.report.ended = ended.map(|it| it.timeline()).collect();
    let snapshots: BTreeSet<_> = chains.into_iter().flat_map(|it| it.snapshots).collect();
    for base in snapshots {
        walk.report.snapshots += 1;
        walk.report.bytes += index.snapshots.get(&base).unwrap_or(&0);
        match snapshot::unpack(folder, &base, work_dir, std::io::sink()).await? {
            Ok(()) => walk.bases.push(base),
            Err(fault) => {
                walk.report
                    .faults
                    .push(format!("{} {fault}", folder.location().join(&base.name())));
            }
        }
    }
    for range in kept.ranges() {
        walk.range(&index, range).await?;
    }
    if walk.bases.iter().any(|it| it.sequence > index.end()) {
        walk.fault(index.end() + 1, "is missing");
    }
    // What was pruned or dropped meanwhile is not missing.
    if !walk.report.faults.is_empty() {
        let now = Kept::read(&Index::list(folder).await?, folder).await?;
        anyhow::ensure!(
            now.window.start() <= kept.window.start() && now.endings == kept.endings,
            "the archive was pruned while it was read: try again"
        );
    }
    Ok(walk.report)
}

impl Walk<'_> {
    async fn range(&mut self, index: &Index, range: RangeInclusive<u64>) -> anyhow::Result<()> {
        let first = *range.start();
        self.open = None;
        self.is_explained = false;
        let mut segments = index.stream(self.folder, range);
        while let Some((sequence, read)) = segments.try_next().await? {
            match read {
                Ok(segment) => {
                    segment.visit(|_| Ok(()))?;
                    self.report.segments += 1;
                    self.report.bytes += segment.file.len() as u64;
                    // What came just before the first segment is pruned.
                    if sequence > first {
                        self.gap(&segment.header.reason);
                    }
                    self.segment(&segment.header);
                }
                Err(fault) => self.fault(sequence, &fault.to_string()),
            }
        }
        Ok(())
    }

    fn fault(&mut self, sequence: u64, what: &str) {
        if self.open.is_none()
            && let Some(base) = self.bases.iter().find(|it| it.sequence == sequence).copied()
        {
            self.begin(&base);
        }
        let last = self.open.take().and(self.report.spans.last()).map(|Span { to, .. }| {
            format!(
                "; the last moment before it that is whole is revision {}, at {}",
                to.revision,
                time(to.time_ms)
            )
        });
        let name = self.folder.location().join(&Segment::name(sequence));
        self.report.faults.push(format!("{name} {what}{}", last.unwrap_or_default()));
        self.is_explained = true;
    }

    fn begin(&mut self, base: &Snapshot) {
        let from = Point { revision: base.revision, time_ms: base.time_ms };
        self.report.spans.pop_if(|it| it.from == from);
        self.report.spans.push(Span { timeline: base.timeline, from, to: from });
        let mark =
            Mark { asked_ms: base.time_ms, answered_ms: base.time_ms, revision: base.revision };
        (self.open, self.is_explained) = (Some((base.chain, mark)), false);
    }

    fn gap(&mut self, reason: &str) {
        if let Some(last) = self.report.spans.last().filter(|_| !reason.is_empty()) {
            let Point { revision, time_ms } = last.to;
            self.report.gaps.push(format!(
                "after revision {revision} of timeline {}, at {}: {reason}",
                last.timeline,
                time(time_ms)
            ));
        }
    }

    fn segment(&mut self, header: &Header) {
        let reached = self.report.spans.last().map_or(0, |it| it.to.revision);
        match self.open {
            Some((chain, _)) if chain != header.chain => self.open = None,
            Some(_) if header.after > reached => {
                self.fault(header.sequence, "is damaged (it skips revisions)");
            }
            _ => {}
        }
        if self.open.is_none() {
            let starts_here = |it: &&Snapshot| {
                let is_first = it.sequence == header.sequence && header.after <= it.revision;
                it.chain == header.chain
                    && (is_first || it.sequence < header.sequence && header.after < it.revision)
            };
            match self.bases.iter().find(starts_here).copied() {
                Some(base) => self.begin(&base),
                None if self.is_explained => {}
                None => self.fault(header.sequence, "has no snapshot that is whole"),
            }
        }
        let Some(((_, last), span)) = self.open.as_mut().zip(self.report.spans.last_mut()) else {
            return;
        };
        for mark in header.marks.iter().filter(|it| it.answered_ms > span.from.time_ms) {
            if mark.revision > last.revision
                && mark.answered_ms.saturating_sub(last.asked_ms) > INEXACT_MS_MAX
            {
                let (from, to, first) =
                    (time(last.answered_ms), time(mark.answered_ms), last.revision + 1);
                self.report.gaps.push(format!(
                    "revisions {first} to {} are there, but have no times between {from} and {to}",
                    mark.revision
                ));
            }
            *last = *mark;
        }
        span.to =
            Point { revision: span.to.revision.max(header.revision), time_ms: last.answered_ms };
    }
}
