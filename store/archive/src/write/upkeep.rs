//! Takes further snapshots and prunes, beside the archiver that writes.
//!
//! Files are removed only below the horizon of a segment that is already durable, and the horizon
//! moves only to a snapshot that was read back whole.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kijabi_common::backoff::Backoff;
use kijabi_common::clock;

use super::metrics::Task;
use super::{Archiver, Written};
use crate::format::{Fault, Header, Segment, Snapshot};
use crate::index::{self, Index};
use crate::snapshot;

/// The archive is listed at least this often, and after so many bytes of segments.
const LIST_INTERVAL_MAX: Duration = Duration::from_secs(300);
const LIST_BYTES: u64 = 16 << 20;
/// A snapshot is due at this age, or at half of the window.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(12 * 3_600);
/// It is also due once the segments after the last one are as large as that, and at least this.
const REPLAY_BYTES_MIN: u64 = 32 << 20;
/// The pause after a snapshot, as a multiple of its duration, bounds its share of the source's time.
const SNAPSHOT_PAUSES: u32 = 10;
const AGAIN: Backoff = Backoff { min: Duration::from_secs(10), max: Duration::from_secs(3_600) };
/// How long a snapshot waits for the segments to reach it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(600);
const REMOVALS_IN_FLIGHT_MAX: usize = 8;

/// What reading files back has shown.
#[derive(Default)]
struct Checked {
    damaged: Vec<Snapshot>,
    /// The last damaged segment.
    hole: Option<u64>,
    /// The chain's last whole snapshot, and its size.
    newest: Option<(Snapshot, u64)>,
}

impl Checked {
    async fn is_whole(&mut self, archiver: &Archiver, it: Snapshot) -> anyhow::Result<bool> {
        let (folder, work_dir) = (&archiver.folder, &archiver.options.work_dir);
        if !self.damaged.contains(&it)
            && let Err(fault) = snapshot::unpack(folder, &it, work_dir, std::io::sink()).await?
        {
            report_damage(archiver, &it.name(), &fault);
            self.damaged.push(it);
        }
        Ok(!self.damaged.contains(&it))
    }

    /// Reads what a restore of the last moment needs, after a start and after each snapshot.
    async fn check_newest(
        &mut self,
        archiver: &Archiver,
        index: &Index,
        last: &Header,
    ) -> anyhow::Result<()> {
        for (it, bytes) in index.snapshots.iter().rev().filter(|it| it.0.chain == last.chain) {
            if self.newest == Some((*it, *bytes)) {
                break;
            }
            if !self.is_whole(archiver, *it).await? {
                continue;
            }
            for (sequence, _) in index.segments.range(it.sequence..) {
                if let Err(fault) = index::read(&archiver.folder, *sequence).await? {
                    report_damage(archiver, &Segment::name(*sequence), &fault);
                    self.hole = Some(*sequence);
                }
            }
            self.newest = Some((*it, *bytes));
            break;
        }
        Ok(())
    }
}

fn report_damage(archiver: &Archiver, name: &str, fault: &Fault) {
    tracing::error!("{} {fault}", archiver.folder.location().join(name));
    archiver.metrics.note_gap();
}

pub(super) async fn run(archiver: &Archiver) -> Infallible {
    let (mut ticks, mut retries) = (clock::every(archiver.interval()), AGAIN.retries());
    let (mut next_list, mut next_snapshot, mut listed) = (clock::now(), clock::now(), None);
    let mut checked = Checked::default();
    loop {
        ticks.tick().await;
        let Some(written) = archiver.written.lock().clone() else { continue };
        let state = Some((written.header.auth, written.header.horizon, written.bytes / LIST_BYTES));
        if clock::now() < next_list && state == listed {
            continue;
        }
        let keep = written.header.window();
        (next_list, listed) = (clock::now() + (keep / 20).min(LIST_INTERVAL_MAX), state);
        let mut index = match Index::list(&archiver.folder).await {
            Ok(index) => index,
            Err(error) => {
                archiver.metrics.report(Task::Pruning, Some(&error));
                continue;
            }
        };
        // First, because the destination may be full.
        let pruned = prune(archiver, &index, &written.header, &mut checked).await;
        archiver.metrics.report(Task::Pruning, pruned.as_ref().err());
        index.snapshots.retain(|it, _| !checked.damaged.contains(it));
        index.segments.retain(|it, _| checked.hole != Some(*it));
        if !is_snapshot_due(&index, &written.header, keep) {
            archiver.metrics.report(Task::Snapshots, None);
        } else if clock::now() < next_snapshot {
            next_list = next_list.min(next_snapshot);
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
    let Header { chain, timeline, cluster_id, attached_at, .. } = *before.header;
    super::probe(&archiver.folder).await?;
    let link = super::check_member(archiver.source.connect(&before.url).await?).await?;
    let started = clock::now();
    let head = link.head().await?;
    let is_same = head.cluster_id == cluster_id && head.revision >= before.header.revision;
    ensure!(is_same, "the source has changed");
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
    let name = Snapshot { sequence, time_ms, revision, timeline, chain, auth }.name();
    archiver.folder.upload(&name, taken.packed).await?;
    tracing::info!(revision, "the archive has a new snapshot");
    Ok(took)
}

/// Whether the whole window can be restored from the snapshot whose segment is `first`.
fn is_before_window(first: &Header, last: &Header, keep: Duration) -> bool {
    Duration::from_millis(last.archived_ms.saturating_sub(first.archived_ms)) >= keep
}

async fn prune(
    archiver: &Archiver,
    index: &Index,
    last: &Header,
    checked: &mut Checked,
) -> anyhow::Result<()> {
    let (folder, keep) = (&archiver.folder, last.window());
    checked.damaged.retain(|it| index.snapshots.contains_key(it));
    let is_old = |it: &&Snapshot| {
        it.sequence > last.horizon
            && Duration::from_millis(last.until.asked_ms.saturating_sub(it.time_ms)) >= keep
    };
    for base in index.snapshots.keys().rev().filter(is_old).copied().collect::<Vec<_>>() {
        let first = index::read(folder, base.sequence).await?;
        if first.is_ok_and(|it| {
            it.header.chain == base.chain && is_before_window(&it.header, last, keep)
        }) && checked.is_whole(archiver, base).await?
        {
            *archiver.horizon.lock() = (last.chain, base.sequence);
            break;
        }
    }
    let snapshots =
        index.snapshots.keys().filter(|it| it.sequence < last.horizon).map(Snapshot::name);
    let segments = index.segments.range(..last.horizon).map(|it| Segment::name(*it.0));
    let names: Vec<String> = snapshots.chain(segments).collect();
    let remove = |name: String| async move { folder.remove(&name).await };
    stream::iter(names)
        .map(remove)
        .buffer_unordered(REMOVALS_IN_FLIGHT_MAX)
        .try_collect::<()>()
        .await?;
    for name in &index.others {
        folder.remove_if_abandoned(name).await?;
    }
    checked.check_newest(archiver, index, last).await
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
            others: Vec::new(),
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
    fn the_window_is_archived_time() {
        let (first, mut last) = (Header::default(), Header::default());
        let mut write = |segments: u64, after_ms: u64, interval_ms: u64| {
            (0..segments).for_each(|_| last.stamp(last.written_ms + after_ms, interval_ms));
            is_before_window(&first, &last, HOUR)
        };
        assert!(!write(50, 60_000, 60_000));
        assert!(!write(100, 1_000, 60_000), "segments were full before their time");
        assert!(!write(1, 1 << 30, 600_000), "after a long stop, with a longer interval");
        assert!(write(1, 600_000, 600_000));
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
