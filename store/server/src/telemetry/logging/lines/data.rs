//! etcd's log messages on slow requests, compaction, snapshots, corruption checks and the quota.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::size::size;
use kijabi_duration::format as time;
use serde_json::json;

use crate::base::ids::{LogIndex, Term};
use crate::config::AutoCompaction;
use crate::telemetry::logging::format::DYNAMIC_FIELDS;

/// Applying an entry was slow.
pub(crate) fn slow_apply(index: LogIndex, took: Duration, expected: Duration) {
    line!(warn, "apply request took too long",
        "took": time(took),
        "expected-duration": time(expected),
        "prefix": "",
        "request": format!("raft entry {index}"),
        "response": "",
    );
}

/// A WAL sync was slow.
pub(crate) fn slow_sync(took: Duration, expected: Duration) {
    line!(warn, "slow fdatasync", "took": time(took), "expected-duration": time(expected));
}

/// A unary request was slow.
pub(crate) fn slow_request(path: &str, remote: Option<SocketAddr>, took: Duration, omitted: u64) {
    line!(warn, "request stats",
        "time spent": time(took),
        "remote": remote,
        "response type": path,
        "omitted": omitted,
    );
}

/// The cost of a KV request.
#[derive(Default)]
pub(crate) struct RequestStats {
    pub(crate) remote: Option<SocketAddr>,
    pub(crate) user: Option<Arc<str>>,
    pub(crate) request_bytes: usize,
    pub(crate) response_bytes: usize,
    pub(crate) keys: usize,
    /// Time spent in Raft, in reading and in sending.
    pub(crate) steps: [Duration; 3],
}

/// A KV request was slow or large.
pub(crate) fn expensive_request(path: &str, stats: &RequestStats, content: &str, omitted: u64) {
    let [raft, read, send] = stats.steps;
    line!(warn, "request stats",
        "time spent": time(raft + read + send),
        "remote": stats.remote,
        "user": stats.user.as_deref().unwrap_or_default().escape_debug().to_string(),
        "response type": path,
        "request size": stats.request_bytes,
        "response count": stats.keys,
        "response size": stats.response_bytes,
        "request content": content,
        "raft time": time(raft),
        "read time": time(read),
        "send time": time(send),
        "omitted": omitted,
    );
}

/// Any KV request, at the level `debug`.
pub(crate) fn request(path: &str, stats: &RequestStats, content: &str) {
    line!(debug, "request stats",
        "time spent": time(stats.steps.iter().sum()),
        "remote": stats.remote,
        "user": stats.user.as_deref().unwrap_or_default().escape_debug().to_string(),
        "response type": path,
        "request size": stats.request_bytes,
        "response count": stats.keys,
        "response size": stats.response_bytes,
        "request content": content,
    );
}

/// A request was refused for its credentials or rights.
pub(crate) fn denied_request(
    path: &str,
    remote: Option<SocketAddr>,
    user: Option<&str>,
    content: &str,
    error: &str,
    omitted: u64,
) {
    line!(warn, "request denied",
        "remote": remote,
        "user": user.unwrap_or_default().escape_debug().to_string(),
        "response type": path,
        "request content": content,
        "error": error,
        "omitted": omitted,
    );
}

/// A ReadIndex request timed out.
pub(crate) fn slow_read_index(timeout: Duration) {
    line!(
        warn,
        "timed out waiting for read index response (local node might have slow network)",
        "timeout": time(timeout)
    );
}

/// The database sizes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    pub(crate) total: u64,
    pub(crate) in_use: u64,
}

/// A compaction has finished. `hash` is null if none was computed, as after a restart.
pub(crate) fn compacted(revision: i64, took: Duration, rows: u64, hash: Option<u32>, sizes: Sizes) {
    line!(info, "finished scheduled compaction",
        "compact-revision": revision,
        "took": time(took),
        "number-of-keys-compacted": rows,
        "hash": hash,
        "current-db-size-bytes": sizes.total,
        "current-db-size": size(sizes.total),
        "current-db-size-in-use-bytes": sizes.in_use,
        "current-db-size-in-use": size(sizes.in_use),
    );
}

/// The stage of an auto-compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CompactionStage<'a> {
    Started,
    Done(Duration),
    Failed { error: &'a str, retry: Duration },
}

/// An auto-compaction started, completed or failed.
pub(crate) fn auto_compaction(settings: AutoCompaction, revision: i64, step: CompactionStage<'_>) {
    let (mode, mut fields) = match settings {
        AutoCompaction::Off => return,
        AutoCompaction::Periodic(period) => {
            ("periodic", json!({ "revision": revision, "compact-period": time(period) }))
        }
        AutoCompaction::Revision(retention) => (
            "revision",
            json!({ "revision": revision, "revision-compaction-retention": retention }),
        ),
    };
    let (verb, is_failure) = match step {
        CompactionStage::Started => ("starting", false),
        CompactionStage::Done(took) => {
            fields["took"] = json!(time(took));
            ("completed", false)
        }
        CompactionStage::Failed { error, retry } => {
            fields["retry-interval"] = json!(time(retry));
            fields["error"] = json!(error);
            ("failed", true)
        }
    };
    let fields = fields.to_string();
    if is_failure {
        tracing::warn!(target: DYNAMIC_FIELDS, fields, "{verb} auto {mode} compaction");
    } else {
        tracing::info!(target: DYNAMIC_FIELDS, fields, "{verb} auto {mode} compaction");
    }
}

/// The members' data was compared, as the gate `CompactHashCheck` asks for.
pub(crate) fn hashes_checked(count: usize) {
    line!(info, "finished compaction hash check", "number-of-hashes-checked": count);
}

/// The members' data was compared, as `--corrupt-check-time` asks for.
pub(crate) fn peers_checked(count: usize) {
    line!(info, "finished peer corruption check", "number-of-peers-checked": count);
}

/// A Raft snapshot is about to be taken.
pub(crate) fn snapshot_triggered(applied_index: LogIndex) {
    line!(info, "triggering snapshot", "local-member-applied-index": applied_index);
}

/// A Raft snapshot at `index` is durable.
pub(crate) fn snapshot_saved(index: LogIndex) {
    line!(info, "saved snapshot to disk", "snapshot-index": index);
}

/// The Raft log was purged up to `index`.
pub(crate) fn log_compacted(index: LogIndex) {
    line!(info, "compacted Raft logs", "compact-index": index);
}

/// Installing the leader's snapshot has started or finished.
pub(crate) fn applying_snapshot(current: LogIndex, (index, term): (LogIndex, Term), is_done: bool) {
    line!(info, if is_done { "applied snapshot" } else { "applying snapshot" },
        "current-applied-index": current,
        "incoming-leader-snapshot-index": index,
        "incoming-leader-snapshot-term": term,
    );
}

/// Sending a snapshot to a client has started or finished.
pub(crate) fn snapshot_to_client(
    (bytes, revision): (u64, i64),
    version: &str,
    took: Option<Duration>,
) {
    match took {
        None => line!(info, "sending database snapshot to client",
            "total-bytes": bytes,
            "size": size(bytes),
            "revision": revision,
            "storage-version": version,
        ),
        Some(took) => line!(info, "successfully sent database snapshot to client",
            "total-bytes": bytes,
            "size": size(bytes),
            "revision": revision,
            "took": time(took),
            "storage-version": version,
        ),
    }
}

/// Defragmentation has started.
pub(crate) fn defragmenting(path: &str, sizes: Sizes) {
    line!(info, "starting defragment");
    line!(info, "defragmenting",
        "path": path,
        "current-db-size-bytes": sizes.total,
        "current-db-size": size(sizes.total),
        "current-db-size-in-use-bytes": sizes.in_use,
        "current-db-size-in-use": size(sizes.in_use),
    );
}

/// Defragmentation has finished.
pub(crate) fn defragmented(path: &str, before: Sizes, after: Sizes, took: Duration) {
    let difference = |after: u64, before: u64| after as i64 - before as i64;
    line!(info, "finished defragmenting directory",
        "path": path,
        "current-db-size-bytes-diff": difference(after.total, before.total),
        "current-db-size-bytes": after.total,
        "current-db-size": size(after.total),
        "current-db-size-in-use-bytes-diff": difference(after.in_use, before.in_use),
        "current-db-size-in-use-bytes": after.in_use,
        "current-db-size-in-use": size(after.in_use),
        "took": time(took),
    );
    line!(info, "finished defragment");
}

/// The backend quota is exceeded.
pub(crate) fn no_space(quota: u64, error: &str) {
    line!(warn, "message exceeded backend quota; raising alarm",
        "quota-size-bytes": quota,
        "quota-size": size(quota),
        "error": error,
    );
}
