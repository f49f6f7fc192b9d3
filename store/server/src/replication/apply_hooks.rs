//! Notifies the rest of the member (watches, auth, metrics, waiting proposals) of applied entries.
//!
//! The hooks run in the apply loop between two entries, so they must not block.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kijabi_common::clock::Instant;
use kijabi_machine::Applied;
use kijabi_proto::command::{Batch, MemberAttributes};
use tokio::sync::{Notify, watch};

use crate::base::identity::Identity;
use crate::base::ids::{LogIndex, MemberId, Term};
use crate::hub::Hub;
use crate::replication::consensus::has_compaction;
use crate::replication::pending_proposals::PendingProposals;
use crate::security::auth::Authenticator;
use crate::telemetry::logging::lines;
use crate::telemetry::metrics::Metrics;

/// Callbacks of the apply loop. Clones share state.
#[derive(Clone)]
pub(crate) struct ApplyHooks {
    started: Instant,
    hub: Arc<Hub>,
    applied: watch::Sender<LogIndex>,
    compaction: Arc<Notify>,
    written_bytes: Arc<AtomicU64>,
    pending_proposals: PendingProposals,
    metrics: Arc<Metrics>,
    auth: Arc<Authenticator>,
    /// Cluster id and member id, for log messages.
    ids: (u64, MemberId),
}

/// Counts a snapshot installation as in progress until dropped.
pub(crate) struct InstallGuard(Arc<Metrics>);

impl Drop for InstallGuard {
    fn drop(&mut self) {
        self.0.snapshots_in_progress.dec();
    }
}

// === impl ApplyHooks ===

impl ApplyHooks {
    /// `applied` is the initial applied index.
    pub(crate) fn new(
        started: Instant,
        hub: Arc<Hub>,
        applied: LogIndex,
        pending_proposals: PendingProposals,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            started,
            hub,
            applied: watch::Sender::new(applied),
            compaction: Arc::new(Notify::new()),
            written_bytes: Arc::new(AtomicU64::new(0)),
            pending_proposals,
            metrics,
            auth: Arc::default(),
            ids: (0, MemberId(0)),
        }
    }

    /// Adds what a serving member needs: its ids, and the `auth` to notify of auth changes.
    pub(crate) fn for_member(self, identity: Identity, auth: Arc<Authenticator>) -> Self {
        Self { auth, ids: (identity.cluster_id, identity.member_id), ..self }
    }

    /// Milliseconds on the member's monotonic clock.
    pub(crate) fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// An entry of `term` was applied and its state is written.
    pub(crate) fn entry_applied(
        &self,
        (term, index): (Term, LogIndex),
        revision: i64,
        bytes: u64,
        batch: &Batch,
        applied: Applied,
    ) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.metrics.applied(revision, &applied);
        if !applied.events.is_empty() {
            self.hub.publish(&applied.events);
        }
        self.auth.apply(&applied.auth);
        if has_compaction(&applied.outcomes) {
            self.compaction.notify_one();
        }
        // Publish the applied index first: a client may read as soon as it has its result.
        self.applied.send_replace(index);
        self.pending_proposals.applied(term, (MemberId(batch.origin), batch.id), applied.outcomes);
    }

    /// Tells watchers of a revision that a forced promotion may have raised without events.
    pub(crate) fn skip_to(&self, revision: i64) {
        if self.hub.published() < revision {
            self.hub.reset(revision);
        }
    }

    /// Whether any watcher asked for `prev_kv`.
    pub(crate) fn needs_prev_kv(&self) -> bool {
        self.hub.watch_stats().needs_prev_kv()
    }

    /// Logs a membership change.
    pub(crate) fn members_changed(&self, before: &[MemberAttributes], after: &[MemberAttributes]) {
        lines::members_changed(self.ids, before, after);
    }

    /// Records how long an entry's backend write took.
    pub(crate) fn observe_commit(&self, took: Duration) {
        self.metrics.disk.committed(took);
    }

    /// Records how long an entry's commands took to apply and write.
    pub(crate) fn observe_commands(&self, batch: &Batch, applied: &Applied, took: Duration) {
        self.metrics.apply.observe(batch, applied, took);
    }

    /// Records an entry's total apply time.
    pub(crate) fn observe_entry(&self, index: LogIndex, took: Duration) {
        self.metrics.observe_apply(index, took);
    }

    /// Records one compaction step.
    pub(crate) fn observe_compaction(&self, rows: usize, took: Duration) {
        self.metrics.mvcc.compacted(rows, took);
    }

    /// Counts a snapshot installation as in progress until the guard is dropped.
    pub(crate) fn track_install(&self) -> InstallGuard {
        self.metrics.snapshots_in_progress.inc();
        InstallGuard(Arc::clone(&self.metrics))
    }

    /// A snapshot at `revision` and the given log id has replaced the state.
    pub(crate) fn snapshot_installed(&self, (term, index): (Term, LogIndex), revision: i64) {
        self.hub.reset(revision);
        self.compaction.notify_one();
        self.applied.send_replace(index);
        self.pending_proposals.snapshot_installed(term);
    }

    /// The proposals that wait for their results.
    pub(crate) fn pending_proposals(&self) -> &PendingProposals {
        &self.pending_proposals
    }

    /// The receiver of auth changes.
    pub(crate) fn auth(&self) -> Arc<Authenticator> {
        Arc::clone(&self.auth)
    }

    /// Subscribes to the applied index.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<LogIndex> {
        self.applied.subscribe()
    }

    /// Notified when a compaction was scheduled.
    pub(crate) fn compaction(&self) -> Arc<Notify> {
        Arc::clone(&self.compaction)
    }

    /// Bytes of keys and values written to the state since the start.
    pub(crate) fn written_bytes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.written_bytes)
    }
}
