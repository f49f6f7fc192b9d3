//! The Raft state machine: applies committed entries to [`Machine`], persists the result, and
//! builds and installs snapshots. Nothing else mutates the replicated state.
//!
//! Readers run beside an entry and its write, and see it only once it is written: none sees a
//! revision whose value it cannot read. Events are published afterwards.

mod standby;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, TryStreamExt as _};
use kijabi_common::clock;
use kijabi_disk::fault::{Fault, Kind};
use kijabi_disk::snapshot::{Encoder, StateHome};
use kijabi_disk::state::{Checkpoint, State};
use kijabi_disk::wal::LogEntry;
use kijabi_machine::standby::allows_readers;
use kijabi_machine::state::{StateBatch, StateError, StateOp, StateView, Table};
use kijabi_machine::{CompactionBegun, Machine, Outcome, Settings};
use kijabi_proto::command::{Batch, MemberAttributes};
use kijabi_store_base::{check, holds};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, Snapshot};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::decoded_entry::DecodedEntry;
use super::is_only_voter;
use crate::base::ids::{LogIndex, MemberId, Term};
use crate::base::machine_lock::MachineLock;
use crate::base::{read_view, task_group};
use crate::replication::apply_hooks::ApplyHooks;
use crate::replication::types::{
    ApplyResponse, Entry, LogId, Peer, SnapshotMeta, StoredMembership, TypeConfig, decode, encode,
    from_disk, to_disk_id,
};
use crate::telemetry::logging::lines;

/// The content of a Raft snapshot. None is kept: a checkpoint would hold a second copy of the state
/// as soon as RocksDB has rewritten its files.
pub(crate) enum SnapshotData {
    /// A view of this member's state, for one transfer.
    Local(read_view::Snapshot),
    /// The leader's state, until it is installed.
    Received(Checkpoint),
}

type RaftSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Meta key of the last applied log id, written in the same batch as the entry's changes (APPLY-1).
pub(crate) const RAFT_APPLIED: &[u8] = b"raft_applied";
/// Meta key of the last applied membership.
pub(super) const RAFT_MEMBERSHIP: &[u8] = b"raft_membership";

/// Implements openraft's state machine. Clones share state.
#[derive(Clone)]
pub(crate) struct Applier(Arc<Inner>);

struct Inner {
    machine: Arc<MachineLock>,
    /// Replaced when a snapshot is installed; the machine's lock guards the pair.
    state: RwLock<Arc<State>>,
    home: StateHome,
    settings: Settings,
    hooks: ApplyHooks,
    /// Held while the state is written or replaced.
    apply_lock: tokio::sync::Mutex<()>,
    /// Whether this run has built or installed a snapshot.
    has_snapshot: AtomicBool,
    /// Counts finished flushes and checkpoints. Each running one holds a clone of the `Arc`.
    checkpoints: Arc<AtomicU64>,
    /// Last index of the newest snapshot that Raft has built; installed ones do not count.
    snapshot_index: watch::Sender<LogIndex>,
    /// Index of the last entry whose apply time depends on the size of the store.
    unbounded_index: AtomicU64,
}

/// Applied index and voters as persisted in the state. The log may be ahead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppliedState {
    /// The last applied log index.
    pub(crate) applied: Option<LogIndex>,
    /// Whether the given member is the only voter.
    pub(crate) is_only_voter: bool,
}

// === impl Applier ===

impl Applier {
    pub(crate) fn new(
        machine: Arc<MachineLock>,
        state: Arc<State>,
        home: StateHome,
        settings: Settings,
        hooks: ApplyHooks,
    ) -> Self {
        Self(Arc::new(Inner {
            machine,
            state: RwLock::new(state),
            home,
            settings,
            hooks,
            apply_lock: tokio::sync::Mutex::new(()),
            has_snapshot: false.into(),
            checkpoints: Arc::default(),
            snapshot_index: watch::Sender::new(0),
            unbounded_index: 0.into(),
        }))
    }

    /// The current state.
    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.state.read())
    }

    /// Applies the next entry without Raft, and returns its commands.
    pub(crate) fn replay(&self, entry: LogEntry) -> io::Result<Batch> {
        let decoded = DecodedEntry::decode(from_disk(entry)?)?;
        if self.parts_to_install(&decoded).is_some() {
            return Err(io::Error::other("it stopped while it was being seeded: start it once"));
        }
        self.apply_decoded(&decoded).map(|()| decoded.batch)
    }

    /// Reads the applied index and the voters from the state.
    pub(crate) fn applied_info(&self, member_id: MemberId) -> io::Result<AppliedState> {
        let meta = Self::meta(&*self.state())?;
        Ok(AppliedState {
            applied: meta.last_log_id.map(|id| id.index),
            is_only_voter: is_only_voter(meta.last_membership.voter_ids(), member_id),
        })
    }

    /// Subscribes to the index of the newest snapshot that Raft has built.
    pub(crate) fn watch_snapshots(&self) -> watch::Receiver<LogIndex> {
        self.0.snapshot_index.subscribe()
    }

    /// Subscribes to the applied index.
    pub(crate) fn watch_applied(&self) -> watch::Receiver<LogIndex> {
        self.0.hooks.watch_applied()
    }

    /// Runs `f` under the machine's read lock.
    pub(crate) fn read<T>(&self, f: impl FnOnce(&Machine) -> T) -> T {
        f(&self.0.machine.read())
    }

    /// The directory of the state and of incoming snapshots.
    pub(crate) fn home(&self) -> &StateHome {
        &self.0.home
    }

    /// The persisted last applied log id and membership.
    pub(crate) fn last_applied(&self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Self::meta(&*self.state()).map(|meta| (meta.last_log_id, meta.last_membership))
    }

    /// Starts the scheduled compaction, unless one is running.
    pub(crate) async fn begin_compaction(&self) -> Option<CompactionBegun> {
        let _apply_guard = self.0.apply_lock.lock().await;
        self.0.machine.write().begin_compaction()
    }

    /// Compacts at most `rows_max` rows. Returns whether the compaction is done and how long the
    /// step held the lock; `None` if none is scheduled.
    pub(crate) async fn compact_step(
        &self,
        rows_max: usize,
    ) -> Result<Option<(bool, Duration)>, StateError> {
        let _apply_guard = self.0.apply_lock.lock().await;
        let started = clock::now();
        let mut machine = self.0.machine.write();
        let Some(step) = machine.compact_step(rows_max) else { return Ok(None) };
        machine.share();
        self.state().write(&step.state).inspect_err(|error| machine.write_failed(error))?;
        let took = started.elapsed();
        self.0.hooks.observe_compaction(step.state.ops.len(), took);
        self.0.machine.views().mark_outdated();
        Ok(Some((step.done, took)))
    }

    /// Takes a checkpoint. Applying continues meanwhile, since a slow disk needs many seconds.
    pub(crate) async fn checkpoint(&self) -> Result<Checkpoint, Fault> {
        let (home, name) = (self.0.home.clone(), kijabi_common::rng::positive_i64().to_string());
        self.persist(move |state| home.checkpoint(state, &name)).await
    }

    /// Runs a flush or a checkpoint where the watchdog sees it.
    async fn persist<T: Send + 'static>(
        &self,
        work: impl FnOnce(&State) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, Fault> {
        let (state, finished) = (self.state(), Arc::clone(&self.0.checkpoints));
        let task = kijabi_common::tasks::blocking(move || {
            let result = work(&state);
            finished.fetch_add(1, Ordering::Relaxed);
            result.map_err(|error| state.fault_behind(error))
        });
        task.await.map_err(|error| Fault::new(Kind::Other, error.to_string()))?
    }

    /// While a flush or a checkpoint is running, a counter that changes only when one finishes.
    pub(crate) fn checkpoint_in_progress(&self) -> Option<u64> {
        let finished = &self.0.checkpoints;
        (Arc::strong_count(finished) > 1).then(|| finished.load(Ordering::Relaxed))
    }

    /// A view of the current state.
    pub(crate) fn view(&self) -> read_view::Snapshot {
        self.0.machine.views().take(self.state())
    }

    /// The current state as a snapshot. The view carries its own applied index (APPLY-1).
    fn snapshot(&self) -> io::Result<RaftSnapshot> {
        let view = self.view();
        Ok(Snapshot { meta: Self::meta(view.view())?, snapshot: SnapshotData::Local(view) })
    }

    /// Opens a received snapshot next to the current state.
    async fn stage_snapshot(&self, snapshot: SnapshotData) -> io::Result<(Arc<State>, Machine)> {
        let (home, settings) = (self.0.home.clone(), self.0.settings);
        let opened = kijabi_common::tasks::blocking(move || {
            let received = match snapshot {
                SnapshotData::Received(checkpoint) => checkpoint,
                SnapshotData::Local(view) => receive_locally(&home, view.view())?,
            };
            // Copy it: the checkpoint's directory is deleted with it.
            let state = Arc::new(home.stage_copy(&received)?);
            let machine = Machine::open(Arc::clone(&state) as _, settings)?;
            Ok::<_, StateError>((state, machine))
        });
        opened.await?.map_err(io::Error::other)
    }

    async fn swap_state(
        &self,
        state: Arc<State>,
        machine: Machine,
        meta: &SnapshotMeta,
    ) -> io::Result<()> {
        let inner = &*self.0;
        let (home, staged) = (inner.home.clone(), Arc::clone(&state));
        kijabi_common::tasks::blocking(move || home.adopt(&staged))
            .await?
            .map_err(io::Error::other)?;
        let old = self.state();
        StateHome::retire(&old);
        {
            let mut current = inner.machine.write();
            holds!(
                machine.applied_index() >= current.applied_index(),
                "{machine:?}, {:?}",
                *current
            );
            inner.hooks.auth().apply(&current.auth().events_until(machine.auth()));
            // Only a standby's leader replaces its own state.
            if std::mem::replace(&mut *current, machine).leases_primary() {
                current.leases_promote(inner.hooks.now_ms(), 0);
            }
            inner.machine.role().set(current.standby());
            inner.machine.door().set(&current);
            *inner.state.write() = state;
            inner.machine.views().mark_outdated();
        }
        // Closing blocks on the disk.
        let closing = kijabi_common::tasks::blocking(move || drop(old));
        let log_id = meta.last_log_id.map_or((Term(0), 0), |id| (id.leader_id.term, id.index));
        inner.hooks.snapshot_installed(log_id, inner.machine.read().revision());
        Ok(closing.await?)
    }

    /// Applies an entry. Expensive ones run outside Raft's task, so that Raft keeps responding.
    async fn apply_entry(&self, entry: Entry) -> io::Result<()> {
        let decoded = DecodedEntry::decode(entry)?;
        if decoded.is_cheap() {
            return self.apply_decoded(&decoded);
        }
        let this = self.clone();
        if decoded.is_bounded() {
            return kijabi_common::tasks::spawn(
                "apply",
                async move { this.apply_decoded(&decoded) },
            )
            .await?;
        }
        self.0.unbounded_index.store(decoded.log_id.index, Ordering::Relaxed);
        if let Some(parts) = self.parts_to_install(&decoded) {
            return Box::pin(self.install_parts(decoded, parts)).await;
        }
        kijabi_common::tasks::blocking(move || this.apply_decoded(&decoded)).await?
    }

    /// Whether the entry being applied at `index` may be slow even on a healthy disk.
    pub(crate) fn is_unbounded(&self, index: LogIndex) -> bool {
        self.0.unbounded_index.load(Ordering::Relaxed) == index
    }

    fn apply_decoded(&self, decoded: &DecodedEntry) -> io::Result<()> {
        let DecodedEntry { log_id, batch, membership, standby, .. } = decoded;
        let inner = &*self.0;
        let started = clock::now();
        let mut members = None;
        let (applied, revision) = {
            let mut machine = inner.machine.write();
            let (term, index) = (to_disk_id(log_id).term, log_id.index);
            let before = machine.applied_index();
            check!(Apply1, index > before || before == 0, "entry {index} after entry {before}");
            // openraft's storage suite applies entries with gaps.
            holds!(index <= before + 1 || cfg!(test), "entry {index} after entry {before}");
            holds!(term >= machine.applied_term(), "entry {index} is of term {term}");
            machine.tell_previous(inner.hooks.needs_prev_kv());
            let now_ms = inner.hooks.now_ms();
            let mut applied = match standby {
                None => Machine::apply_unpublished(&mut machine, now_ms, index, term, batch),
                Some(change) => Machine::apply_standby(&mut machine, now_ms, (index, term), change),
            }
            .map_err(io::Error::other)?;
            applied.state.put(Table::Meta, RAFT_APPLIED, encode(log_id)?);
            if let Some(membership) = membership {
                let before = machine.members();
                machine.set_members(&member_rows(membership), &mut applied.state);
                members = Some((before, machine.members()));
                applied.state.put(Table::Meta, RAFT_MEMBERSHIP, encode(membership)?);
            } else if standby.as_deref().map_or(Machine::allows_readers(batch), allows_readers) {
                machine.share();
            }
            let writing = clock::now();
            let written = inner.state.read().write(&applied.state);
            written.inspect_err(|error| machine.write_failed(error)).map_err(io::Error::other)?;
            inner.hooks.observe_commit(writing.elapsed());
            machine.publish();
            if standby.is_some() {
                inner.machine.role().set(machine.standby());
            }
            inner.machine.door().set(&machine);
            (applied, machine.revision())
        };
        if let Some((before, after)) = members {
            inner.hooks.members_changed(&before, &after);
        }
        if standby.is_some() && applied.events.is_empty() {
            inner.hooks.skip_to(revision);
        }
        let (bytes, id) = (batch_bytes(&applied.state), log_id);
        inner.hooks.observe_commands(batch, &applied, started.elapsed());
        inner.hooks.entry_applied((id.leader_id.term, id.index), revision, bytes, batch, applied);
        inner.hooks.observe_entry(id.index, started.elapsed());
        Ok(())
    }

    fn meta(state: &dyn StateView) -> io::Result<SnapshotMeta> {
        let read = |key| state.get(Table::Meta, key).map_err(io::Error::other);
        let last_log_id = read(RAFT_APPLIED)?.map(|bytes| decode(&bytes)).transpose()?;
        let last_membership = match read(RAFT_MEMBERSHIP)? {
            Some(bytes) => decode(&bytes)?,
            None => StoredMembership::default(),
        };
        Ok(SnapshotMeta { last_log_id, last_membership })
    }
}

/// Transfers a snapshot without a network, as openraft's storage suite does.
fn receive_locally(home: &StateHome, view: &dyn StateView) -> Result<Checkpoint, StateError> {
    let (mut encoder, mut stream) = (Encoder::default(), Vec::new());
    while let Some(chunk) = encoder.next_chunk(view)? {
        stream.extend_from_slice(&chunk);
    }
    home.receive(&mut &stream[..]).map_err(|error| StateError(error.to_string()))
}

/// The rows of the members table for a membership. The table is written only in the batch that
/// applies the membership, so the two cannot diverge (APPLY-1).
fn member_rows(membership: &StoredMembership) -> Vec<MemberAttributes> {
    let row = |(id, peer): (&MemberId, &Peer)| MemberAttributes {
        id: id.0,
        name: peer.name.clone(),
        client_urls: Vec::new(),
        peer_urls: peer.peer_urls.clone(),
        is_learner: peer.learner,
    };
    membership.nodes().map(row).collect()
}

/// Upper bound of the bytes that a batch adds to the database.
fn batch_bytes(batch: &StateBatch) -> u64 {
    let sizes = batch.ops.iter().map(|op| match op {
        StateOp::Put { key, value, .. } => key.len() + value.len(),
        StateOp::Delete { key, .. } => key.len(),
    });
    sizes.sum::<usize>() as u64
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = Self::meta(&*self.state())?;
        let (state, raft) =
            (self.read(Machine::applied_index), meta.last_log_id.map_or(0, |id| id.index));
        check!(Apply1, state == raft, "the state is at entry {state}, its applied index is {raft}");
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut first = true;
        while let Some((entry, responder)) = entries.try_next().await? {
            // Unless a local proposal is waiting, let peer messages go out first: the
            // acknowledgement of entries that came with the commit, or the commit index itself.
            if std::mem::take(&mut first) && !self.0.hooks.pending_proposals().has_waiters() {
                task_group::yield_until_idle().await;
            }
            let _apply_guard = self.0.apply_lock.lock().await;
            self.apply_entry(entry).await?;
            if let Some(responder) = responder {
                responder.send(ApplyResponse);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let _apply_guard = self.0.apply_lock.lock().await;
        let _installing = self.0.hooks.track_install();
        let current = self.0.machine.read().applied_index();
        let incoming = meta.last_log_id.map_or((0, Term(0)), |id| (id.index, id.leader_id.term));
        lines::applying_snapshot(current, incoming, false);
        // Flush now, or closing the old state would do it later. A failure is harmless, since its
        // data is being replaced.
        let old = self.state();
        let flushing = kijabi_common::tasks::blocking(move || drop(old.flush()));
        let replacing = async {
            let (state, machine) = self.stage_snapshot(snapshot).await?;
            if Self::meta(&*state)?.last_log_id != meta.last_log_id {
                let message = "the snapshot's state is not at the log id it is said to be at";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            self.swap_state(state, machine, meta).await
        };
        tokio::join!(replacing, flushing).0?;
        lines::applying_snapshot(current, incoming, true);
        self.0.has_snapshot.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Raft asks at startup, and would purge the log up to the answer. That must be `None`, because
    /// the entries that it has just replayed are not flushed. Later it asks only for a transfer.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        self.0.has_snapshot.load(Ordering::Relaxed).then(|| self.snapshot()).transpose()
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;

    /// Makes the state durable, so that the log before it can be purged.
    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        lines::snapshot_triggered(*self.0.hooks.watch_applied().borrow());
        // Before the flush, which therefore covers it. A state that is installed in between is
        // newer, and durable.
        let snapshot = self.snapshot()?;
        let flushed = self.persist(State::flush).await;
        flushed.map_err(|fault| io::Error::other(self.state().record(fault)))?;
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        lines::snapshot_saved(index);
        self.0.has_snapshot.store(true, Ordering::Relaxed);
        self.0.snapshot_index.send_replace(index);
        Ok(snapshot)
    }
}

/// Whether an applied batch scheduled a compaction.
pub(crate) fn has_compaction(outcomes: &[Result<Outcome, kijabi_machine::Error>]) -> bool {
    outcomes.iter().any(|outcome| matches!(outcome, Ok(Outcome::Compaction(_))))
}
