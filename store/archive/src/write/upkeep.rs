//! Takes further snapshots and prunes, beside the archiver that writes.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use kijabi_common::backoff::Backoff;
use kijabi_common::clock;

use super::checked::Checked;
use super::metrics::Task;
use super::{Archiver, Written, prune};
use crate::format::{Header, Snapshot};
use crate::index::Index;
use crate::snapshot;

/// The files are reviewed at least this often, and after so many bytes of segments.
const REVIEW_INTERVAL_MAX: Duration = Duration::from_secs(300);
const REVIEW_BYTES: u64 = 16 << 20;
/// A snapshot is due at this age, or at half of the window.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(12 * 3_600);
/// It is also due once the segments after the last one are as large as that, and at least this.
const REPLAY_BYTES_MIN: u64 = 32 << 20;
/// The pause after a snapshot, as a multiple of its duration, bounds its share of the source's time.
const SNAPSHOT_PAUSES: u32 = 10;
const AGAIN: Backoff = Backoff { min: Duration::from_secs(10), max: Duration::from_secs(3_600) };
/// How long a snapshot waits for the segments to reach it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(archiver: &Archiver) -> Infallible {
    let (mut ticks, mut retries) = (clock::every(archiver.interval()), AGAIN.retries());
    let (mut next_review, mut next_snapshot, mut reviewed) = (clock::now(), clock::now(), None);
    let mut checked = Checked::default();
    loop {
        ticks.tick().await;
        let Some(written) = archiver.written.lock().clone() else { continue };
        let state =
            Some((written.header.auth, written.header.horizon, written.bytes / REVIEW_BYTES));
        if clock::now() < next_review && state == reviewed {
            continue;
        }
        let keep = written.header.window();
        (next_review, reviewed) = (clock::now() + (keep / 20).min(REVIEW_INTERVAL_MAX), state);
        let mut index = match archiver.files.current().await {
            Ok(index) => index,
            Err(error) => {
                archiver.metrics.report(Task::Pruning, Some(&error));
                continue;
            }
        };
        // First, because the destination may be full.
        let pruned = prune::run(archiver, &index, &written.header, &mut checked).await;
        let pruned = pruned.and(checked.check_newest(archiver, &index, &written.header).await);
        archiver.metrics.report(Task::Pruning, pruned.as_ref().err());
        checked.exclude_damaged(&mut index);
        if !is_snapshot_due(&index, &written.header, keep) {
            archiver.metrics.report(Task::Snapshots, None);
        } else if clock::now() < next_snapshot {
            next_review = next_review.min(next_snapshot);
        } else {
            let started = clock::now();
            let taken = take_snapshot(archiver, &written).await.context("cannot add a snapshot");
            archiver.metrics.report(Task::Snapshots, taken.as_ref().err());
            next_snapshot = clock::now()
                + match taken {
                    Ok(took) => {
                        retries.reset();
                        took * SNAPSHOT_PAUSES
                    }
                    Err(_) => retries.failed().max(started.elapsed()),
                };
        }
    }
}

fn is_snapshot_due(index: &Index, last: &Header, keep: Duration) -> bool {
    let own = index.snapshots.iter().rfind(|it| it.0.chain == last.chain);
    let Some((snapshot, bytes)) = own else { return true };
    let replay =
        || index.segments.range(snapshot.sequence..).take_while(|it| *it.0 <= last.sequence);
    let has_hole =
        (replay().count() as u64) < (last.sequence + 1).saturating_sub(snapshot.sequence);
    let age = Duration::from_millis(last.until.asked_ms.saturating_sub(snapshot.time_ms));
    has_hole
        || snapshot.auth != last.auth
        || age >= (keep / 2).min(SNAPSHOT_AGE_MAX)
        || replay().map(|it| it.1).sum::<u64>() >= REPLAY_BYTES_MIN.max(*bytes)
}

/// Returns how long the source was busy with it.
async fn take_snapshot(archiver: &Archiver, before: &Written) -> anyhow::Result<Duration> {
    let Header { chain, timeline, attached_at, .. } = *before.header;
    super::probe(&archiver.folder).await?;
    let link = super::check_member(archiver.source.connect(&before.url).await?).await?;
    let started = clock::now();
    let head = link.head().await?;
    head.check_continues(before.header.seen()).context("the source has changed")?;
    let taken = snapshot::take(&link, head, 0, &archiver.options.work_dir).await?;
    let (took, mut ticks) = (started.elapsed(), clock::every(archiver.interval() / 4));
    // A later mark in the same chain shows that the snapshot is of the chain's history.
    let confirmed = async {
        loop {
            ticks.tick().await;
            let Some(Written { header, .. }) = archiver.written.lock().clone() else { continue };
            ensure!(header.chain == chain, "the source has changed");
            if header.until.asked_ms >= taken.mark.answered_ms
                && header.until.revision >= taken.mark.revision
            {
                return Ok(header.until.answered_ms);
            }
        }
    };
    let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, confirmed).await;
    let time_ms = confirmed.map_err(|_| anyhow!("the segments have not reached it"))??;
    let has_attachment = archiver.options.attach.is_some() && attached_at > 0;
    let sequence = if has_attachment { attached_at } else { before.header.sequence + 1 };
    let (revision, auth) = (taken.mark.revision, taken.auth);
    let name = Snapshot { sequence, time_ms, revision, timeline, chain, auth };
    archiver.files.upload(name, taken.packed).await?;
    tracing::info!(revision, "the archive has a new snapshot");
    Ok(took)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Mark;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// A segment a minute, and a snapshot at each of `bases`.
    fn archive(segments: u64, bases: &[u64]) -> (Index, Header) {
        let snapshot = |at: &u64| {
            (
                Snapshot {
                    sequence: *at,
                    time_ms: at * 60_000,
                    revision: 1,
                    timeline: 1,
                    chain: 1,
                    auth: 0,
                },
                1,
            )
        };
        let index = Index {
            segments: (1..=segments).map(|it| (it, 1)).collect(),
            snapshots: bases.iter().map(snapshot).collect(),
            ..Index::default()
        };
        let until = Mark { asked_ms: segments * 60_000, ..Mark::default() };
        (
            index,
            Header {
                sequence: segments,
                chain: 1,
                horizon: 1,
                interval_ms: 60_000,
                until,
                ..Header::default()
            },
        )
    }

    #[test]
    fn a_snapshot_is_due_by_age_change_users_or_damage() {
        let is_due = |change: fn(&mut Index, &mut Header)| {
            let (mut index, mut last) = archive(40, &[1, 20]);
            change(&mut index, &mut last);
            is_snapshot_due(&index, &last, HOUR)
        };
        assert!(!is_due(|index, _| _ = index.segments.remove(&19)));
        assert!(is_due(|index, _| _ = index.segments.remove(&20)));
        assert!(is_due(|index, _| _ = index.segments.insert(30, REPLAY_BYTES_MIN)));
        assert!(is_due(|index, _| index.snapshots.clear()));
        assert!(is_due(|_, last| last.auth += 1));
        assert!(is_due(|_, last| last.until.asked_ms = 50 * 60_000));
    }
}
