//! Takes further snapshots and prunes, beside the archiver that writes.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use kijabi_common::backoff::Backoff;
use kijabi_common::clock;
use kijabi_store_client::Connection;

use super::checked::Checked;
use super::comparison::{Comparisons, confirm_by_metrics};
use super::metrics::Task;
use super::{Archiver, Written, prune};
use crate::format::{AUTH_BY_NAMES, Header, Snapshot};
use crate::index::Index;
use crate::snapshot::{self, Taken};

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
const CONFIRM_INTERVAL: Duration = Duration::from_millis(150);
const LAST_USERS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(archiver: &Archiver) -> Infallible {
    let (mut ticks, mut retries) = (clock::every(archiver.interval()), AGAIN.retries());
    let (mut next_review, mut next_snapshot, mut reviewed) = (clock::now(), clock::now(), None);
    let mut checked = Checked::default();
    let mut comparisons = Comparisons::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = archiver.has_written.notified() => {}
        }
        let Some(written) = archiver.written.lock().clone() else { continue };
        let state =
            Some((written.header.auth, written.header.horizon, written.bytes / REVIEW_BYTES));
        let must_compare =
            comparisons.need_snapshot(archiver, &written).await && clock::now() >= next_snapshot;
        if clock::now() < next_review && state == reviewed && !must_compare {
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
        let is_due = is_snapshot_due(&index, &written.header, keep);
        if !is_due && !must_compare {
            archiver.metrics.report(Task::Snapshots, None);
        } else if clock::now() < next_snapshot {
            next_review = next_review.min(next_snapshot);
        } else {
            let started = clock::now();
            let taken =
                take_snapshot(archiver, &written, is_due).await.context("cannot add a snapshot");
            archiver.metrics.report(Task::Snapshots, taken.as_ref().err());
            next_snapshot = clock::now()
                + match taken {
                    Ok(took) => {
                        retries.reset();
                        comparisons.note_snapshot(took);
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

/// Takes a snapshot from the member that `before` came from.
async fn download(archiver: &Archiver, before: &Written) -> anyhow::Result<(Connection, Taken)> {
    super::probe(&archiver.folder).await?;
    let link = super::check_member(archiver.source.connect(&before.link.url).await?).await?;
    let head = link.head().await?;
    head.check_continues(before.header.seen()).context("the source has changed")?;
    let (taken, _) = snapshot::take(&link, head, 0, &archiver.options.work_dir).await?;
    Ok((link, taken))
}

/// Whether the archive's last snapshot has the same users. If so, the next segment says that.
fn confirm_users(archiver: &Archiver, taken: &Taken) -> bool {
    let mut seen = archiver.users.lock();
    let is_same = seen.is_some_and(|it| it.digest == taken.facts.users);
    if is_same {
        *seen = Some(taken.users());
    }
    is_same
}

/// Unless it `is_due`, it is kept only if the users have changed. Returns how long the source was busy
/// with it.
async fn take_snapshot(
    archiver: &Archiver,
    before: &Written,
    is_due: bool,
) -> anyhow::Result<Duration> {
    let started = clock::now();
    let (_, taken) = download(archiver, before).await?;
    let took = started.elapsed();
    let has_new_users = !confirm_users(archiver, &taken);
    if !is_due && !has_new_users {
        return Ok(took);
    }
    let mut ticks = clock::every(CONFIRM_INTERVAL.min(archiver.interval() / 4));
    // A later mark in the same chain shows that the snapshot is of the chain's history.
    let confirmed = async {
        loop {
            ticks.tick().await;
            let Some(Written { header, .. }) = archiver.written.lock().clone() else { continue };
            ensure!(header.chain == before.header.chain, "the source has changed");
            if header.until.asked_ms >= taken.mark.answered_ms
                && header.until.revision >= taken.mark.revision
            {
                return Ok(header.until.answered_ms);
            }
            // No restore has the new users until then.
            if has_new_users {
                archiver.wants_segment.notify_one();
            }
        }
    };
    let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, confirmed).await;
    let time_ms = confirmed.map_err(|_| anyhow!("the segments have not reached it"))??;
    add(archiver, &before.header, before.header.sequence + 1, time_ms, taken).await?;
    Ok(took)
}

/// A replay onto it begins at the segment `first`, or at the last one with the attachment.
async fn add(
    archiver: &Archiver,
    before: &Header,
    first: u64,
    time_ms: u64,
    taken: Taken,
) -> anyhow::Result<()> {
    let Header { chain, timeline, attached_at, .. } = *before;
    let has_attachment = archiver.options.attach.is_some() && attached_at > 0;
    let sequence = if has_attachment { attached_at } else { first };
    let (revision, auth) = (taken.mark.revision, taken.auth);
    archiver.upload(Snapshot { sequence, time_ms, revision, timeline, chain, auth }, taken).await?;
    tracing::info!(revision, "the archive has a new snapshot");
    Ok(())
}

/// Saves a change of users that came just before the last segment of an archiver that stops.
pub(super) async fn save_last_users(archiver: &Archiver) {
    let Some(last) = archiver.written.lock().clone() else { return };
    let saving = async {
        let index = archiver.files.current().await?;
        let newest = index.snapshots.keys().rfind(|it| it.chain == last.header.chain);
        let is_same = newest.is_some_and(|it| it.auth == last.header.auth);
        let is_counted = last.header.auth & AUTH_BY_NAMES == 0;
        if is_same && (is_counted || confirm_by_metrics(archiver, &last).await.unwrap_or(false)) {
            return Ok(());
        }
        let (link, taken) = download(archiver, &last).await?;
        if is_same && confirm_users(archiver, &taken) {
            return Ok(());
        }
        // No mark will follow it.
        link.head().await?.check_continues(last.header.seen()).context("the source has changed")?;
        add(archiver, &last.header, last.header.sequence, taken.mark.answered_ms, taken).await
    };
    let saved = tokio::time::timeout(LAST_USERS_TIMEOUT, saving).await;
    if let Err(error) = saved.context("it takes too long").flatten() {
        tracing::warn!("no snapshot may have the last change of users: {error:#}");
    }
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
