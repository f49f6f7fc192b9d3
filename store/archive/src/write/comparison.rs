//! Finds the new passwords and permissions of an etcd 3.4, whose API tells of neither.
//!
//! Its metrics count them. If those cannot be read, its users are compared in a snapshot.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock::{self, Instant};

use super::{Archiver, Written};
use crate::format::{AUTH_BY_NAMES, SeenUsers, has_auth};

const QUESTION_INTERVAL: Duration = Duration::from_secs(4);
/// Between two snapshots that may show no change: at least this, and a multiple of their duration.
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_secs(30);
const SNAPSHOT_PAUSES: u32 = 100;

pub(super) struct Comparisons {
    next_question: Instant,
    next_snapshot: Instant,
    /// What the last question has found, if it was answered.
    is_same: Option<bool>,
}

impl Comparisons {
    pub(super) fn new() -> Self {
        let now = clock::now();
        Self { next_question: now, next_snapshot: now + SNAPSHOT_INTERVAL_MIN, is_same: None }
    }

    pub(super) async fn need_snapshot(&mut self, archiver: &Archiver, last: &Written) -> bool {
        if last.header.auth & AUTH_BY_NAMES == 0 {
            return false;
        }
        if clock::now() >= self.next_question {
            self.next_question = clock::now() + QUESTION_INTERVAL;
            self.is_same = confirm_by_metrics(archiver, last).await.ok();
        }
        self.is_same.map_or(clock::now() >= self.next_snapshot, |is_same| !is_same)
    }

    pub(super) fn note_snapshot(&mut self, took: Duration) {
        self.next_snapshot = clock::now() + SNAPSHOT_INTERVAL_MIN.max(took * SNAPSHOT_PAUSES);
        self.is_same = None;
    }
}

/// Whether the source has the users of the archive's last snapshot. If so, the next segment says that.
pub(super) async fn confirm_by_metrics(
    archiver: &Archiver,
    last: &Written,
) -> anyhow::Result<bool> {
    let seen = archiver.users.lock().filter(|it| it.auth != 0).context("no count is known")?;
    let link = &last.link;
    let head = link.head().await?;
    head.check_continues(last.header.seen())?;
    // Only the member that has answered a linearizable read is known to be current.
    let member_id = link.read("\0").await?.header.unwrap_or_default().member_id;
    let revision = auth_revision(&link.metrics().await?, member_id)?;
    // etcd counts every change, except that auth is turned on.
    if revision != seen.auth >> 1 || (!has_auth(seen.auth) && link.has_auth().await?) {
        return Ok(false);
    }
    let mut users = archiver.users.lock();
    ensure!(*users == Some(seen), "a new chain has begun");
    *users = Some(SeenUsers { time_ms: head.time_ms, ..seen });
    Ok(true)
}

fn auth_revision(metrics: &str, member_id: u64) -> anyhow::Result<u64> {
    let value = |series: &str| {
        let text = metrics.lines().find_map(|it| it.strip_prefix(series)?.strip_prefix(' '));
        text?.parse::<f64>().ok()
    };
    value(&format!("etcd_server_id{{server_id=\"{member_id:x}\"}}"))
        .context("a balancer has led to another member")?;
    Ok(value("etcd_debugging_auth_revision").context("it has no such metric")? as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_metrics_of_the_current_member_count() {
        let member = "etcd_server_id{server_id=\"fb19ef2012a0217a\"} 1\n";
        let all = format!("etcd_debugging_auth_revision 1.000001e+06\n{member}");
        assert_eq!(auth_revision(&all, 0xfb19_ef20_12a0_217a).unwrap(), 1_000_001);
        assert!(auth_revision(&all, 7).is_err());
        assert!(auth_revision(member, 0xfb19_ef20_12a0_217a).is_err());
    }
}
