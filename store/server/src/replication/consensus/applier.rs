//! Applying committed entries: Raft's state machine around [`Machine`].
//!
//! Owns: the one place that changes the machine and writes its state, and snapshots of it. Must
//! not know: what a command means, or who waits for its outcome. A newcomer's trap: the machine
//! stays locked from `apply` until its state is written, so no reader sees a revision whose value
//! it cannot read; events are published only after that.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, TryStreamExt as _};
use kijabi_base::{check, clock};
use kijabi_disk::fault::{Fault, Kind};
use kijabi_disk::snapshot::{Checkpoint, StateHome};
use kijabi_disk::state::State;
use kijabi_disk::wal::{LogEntry, Wal};
use kijabi_machine::state::{StateBatch, StateError, StateOp, StateView as _, Table};
use kijabi_machine::{CompactionBegun, Machine, Outcome, Settings};
use kijabi_proto::command::{Batch, MemberAttributes};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, Snapshot};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::is_only_voter;
use super::replay::{decided, read_log};
use super::work::Work;
use crate::crew;
use crate::logging::lines;
use crate::machine_lock::MachineLock;
use crate::replication::apply_hooks::ApplyHooks;
use crate::replication::types::{
    Answer, Entry, LogId, Peer, SnapshotMeta, StoredMembership, TypeConfig, decode, encode,
    from_disk, to_disk_id,
};

/// A snapshot as Raft passes it on: a folder with the state as it was.
pub(crate) type SnapshotData = Arc<Checkpoint>;

/// Raft's last applied log id, in the meta table, in the same batch as what was applied (APPLY-1).
pub(crate) const RAFT_APPLIED: &[u8] = b"raft_applied";
/// Raft's last applied membership.
pub(super) const RAFT_MEMBERSHIP: &[u8] = b"raft_membership";

/// The state machine as Raft drives it. Cloning shares.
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
    applying: tokio::sync::Mutex<()>,
    snapshot: Mutex<Option<(SnapshotMeta, SnapshotData)>>,
    /// Counts the checkpoints that have ended. Each that is under way holds a reference.
    checkpoints: Arc<AtomicU64>,
    /// The last index of the newest snapshot that was taken.
    taken: watch::Sender<u64>,
    /// The index of the last entry whose time depends on the size of the store.
    unbounded: AtomicU64,
}

/// What a state says of the log and of the voters. The log may know better.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stored {
    /// The last applied log index.
    pub(crate) applied: Option<u64>,
    /// Whether the member that was asked for decides alone.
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
            applying: tokio::sync::Mutex::new(()),
            snapshot: Mutex::new(None),
            checkpoints: Arc::default(),
            taken: watch::Sender::new(0),
            unbounded: 0.into(),
        }))
    }

    /// The current state.
    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.state.read())
    }

    /// Applies the entries of the log that are known to be committed, without Raft: for a member
    /// that does not run.
    pub(crate) fn catch_up(&self, wal: &Wal, member_id: u64) -> io::Result<()> {
        if wal.last().is_none() {
            return Ok(());
        }
        let stored = self.stored(member_id)?;
        let next = stored.applied.map_or(0, |applied| applied + 1);
        let upto = decided(wal, next, stored.is_only_voter, member_id)?;
        read_log(wal, next..upto + 1, |entry| self.apply_work(&Work::of(entry)?))
    }

    /// Applies the next entry without Raft, and returns its commands.
    pub(crate) fn replay(&self, entry: LogEntry) -> io::Result<Batch> {
        let work = Work::of(from_disk(entry)?)?;
        self.apply_work(&work).map(|()| work.batch)
    }

    /// What the state says of the log and of the voters.
    pub(crate) fn stored(&self, member_id: u64) -> io::Result<Stored> {
        let meta = Self::meta(&self.state())?;
        Ok(Stored {
            applied: meta.last_log_id.map(|id| id.index),
            is_only_voter: is_only_voter(meta.last_membership.voter_ids(), member_id),
        })
    }

    /// Changes with each snapshot that is taken.
    pub(crate) fn watch_snapshots(&self) -> watch::Receiver<u64> {
        self.0.taken.subscribe()
    }

    /// Looks at the machine.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&Machine) -> T) -> T {
        look(&self.0.machine.read())
    }

    /// Where the state lives, and where one that comes in is put.
    pub(crate) fn home(&self) -> &StateHome {
        &self.0.home
    }

    /// The last applied log id, as it is stored.
    pub(crate) fn last_applied(&self) -> io::Result<Option<LogId>> {
        Ok(Self::meta(&self.state())?.last_log_id)
    }

    /// What the stored membership says of a member.
    pub(crate) fn peer(&self, member_id: u64) -> io::Result<Option<Peer>> {
        let meta = Self::meta(&self.state())?;
        Ok(meta.last_membership.membership().get_node(&member_id).cloned())
    }

    /// Begins the compaction that is due, if none is under way.
    pub(crate) async fn begin_compaction(&self) -> Option<CompactionBegun> {
        let _applying = self.0.applying.lock().await;
        self.0.machine.write().begin_compaction()
    }

    /// Runs one step of the scheduled compaction, of at most `rows_max` rows. `None` if none is
    /// due, else whether it is done, and for how long others had to wait for it.
    pub(crate) async fn compact_step(
        &self,
        rows_max: usize,
    ) -> Result<Option<(bool, Duration)>, StateError> {
        let _applying = self.0.applying.lock().await;
        let begun = clock::now();
        let mut machine = self.0.machine.write();
        let Some(step) = machine.compact_step(rows_max) else { return Ok(None) };
        self.state().write(&step.state).inspect_err(|error| machine.write_failed(error))?;
        let took = begun.elapsed();
        self.0.hooks.compacted(step.state.ops.len(), took);
        Ok(Some((step.done, took)))
    }

    /// A durable copy of the state. Entries are applied meanwhile, since a slow disk takes many
    /// seconds for it: the copy itself says at which entry it is (APPLY-1).
    pub(crate) async fn checkpoint(&self) -> Result<(SnapshotMeta, SnapshotData), Fault> {
        let (home, state, ended) =
            (self.0.home.clone(), self.state(), Arc::clone(&self.0.checkpoints));
        let taking = kijabi_base::tasks::blocking(move || {
            let taken = home.checkpoint(&state, &kijabi_base::rng::positive_i64().to_string());
            ended.fetch_add(1, Ordering::Relaxed);
            let taken = taken.map_err(|error| state.fault_behind(error))?;
            let copy = taken.load()?;
            let meta = Self::meta(&copy)
                .map_err(|error| copy.fault_behind(StateError(error.to_string())))?;
            Ok((meta, Arc::new(taken)))
        });
        taking.await.map_err(|error| Fault::new(Kind::Other, error.to_string()))?
    }

    /// A number that stays the same while a checkpoint is under way and none ends.
    pub(crate) fn checkpoint_under_way(&self) -> Option<u64> {
        let ended = &self.0.checkpoints;
        (Arc::strong_count(ended) > 1).then(|| ended.load(Ordering::Relaxed))
    }

    /// Takes a new copy in place of the one that is kept for other members, if there is one: that
    /// one holds on to files which nobody else needs any more.
    pub(crate) async fn renew_snapshot(&self) -> Result<(), StateError> {
        if self.0.snapshot.lock().is_some() {
            let (meta, taken) = self.checkpoint().await?;
            self.keep(meta, taken);
        }
        Ok(())
    }

    /// Keeps a snapshot for other members, unless a newer one has come meanwhile.
    fn keep(&self, meta: SnapshotMeta, snapshot: SnapshotData) {
        let mut kept = self.0.snapshot.lock();
        if kept.as_ref().is_none_or(|(known, _)| known.last_log_id <= meta.last_log_id) {
            *kept = Some((meta, snapshot));
        }
    }

    /// Opens a state that came from elsewhere, next to the current one.
    async fn opened(&self, snapshot: &SnapshotData) -> io::Result<(Arc<State>, Machine)> {
        // The snapshot's own folder goes away with its last user, so its state is copied over.
        let inner = &*self.0;
        let (home, from, settings) = (inner.home.clone(), Arc::clone(snapshot), inner.settings);
        let opened = kijabi_base::tasks::blocking(move || {
            let state = Arc::new(home.stage_copy(&from)?);
            let machine = Machine::open(Arc::clone(&state) as _, settings)?;
            Ok::<_, StateError>((state, machine))
        });
        opened.await?.map_err(io::Error::other)
    }

    async fn put_in_place(
        &self,
        state: Arc<State>,
        machine: Machine,
        meta: &SnapshotMeta,
    ) -> io::Result<()> {
        let inner = &*self.0;
        let (home, staged) = (inner.home.clone(), Arc::clone(&state));
        kijabi_base::tasks::blocking(move || home.adopt(&staged))
            .await?
            .map_err(io::Error::other)?;
        let old = self.state();
        StateHome::retire(&old);
        {
            let mut current = inner.machine.write();
            *current = machine;
            *inner.state.write() = state;
        }
        // Closing it waits for the disk.
        let closing = kijabi_base::tasks::blocking(move || drop(old));
        inner.hooks.auth_read(inner.machine.read().auth().enabled());
        let at = meta.last_log_id.map_or((0, 0), |id| (to_disk_id(&id).term, id.index));
        inner.hooks.replaced(at, inner.machine.read().revision());
        Ok(closing.await?)
    }

    /// Applies an entry: what takes long beside Raft, which would otherwise answer nobody meanwhile.
    async fn apply_entry(&self, entry: Entry) -> io::Result<()> {
        let work = Work::of(entry)?;
        if work.is_light() {
            return self.apply_work(&work);
        }
        let this = self.clone();
        if work.is_bounded() {
            return kijabi_base::tasks::spawn("apply", async move { this.apply_work(&work) })
                .await?;
        }
        self.0.unbounded.store(work.log_id.index, Ordering::Relaxed);
        kijabi_base::tasks::blocking(move || this.apply_work(&work)).await?
    }

    /// Whether the entry being applied, at this index, may take long on a sound disk.
    pub(crate) fn is_unbounded(&self, index: u64) -> bool {
        self.0.unbounded.load(Ordering::Relaxed) == index
    }

    fn apply_work(&self, work: &Work) -> io::Result<()> {
        let Work { log_id, batch, membership, .. } = work;
        let inner = &*self.0;
        let begun = clock::now();
        let mut members = None;
        let (applied, revision) = {
            let mut machine = inner.machine.write();
            let (term, index) = (to_disk_id(log_id).term, log_id.index);
            let before = machine.applied_index();
            check!(Apply1, index > before || before == 0, "entry {index} after entry {before}");
            machine.tell_previous(inner.hooks.wants_previous());
            let mut applied = machine
                .apply(inner.hooks.now_ms(), index, term, batch)
                .map_err(io::Error::other)?;
            applied.state.put(Table::Meta, RAFT_APPLIED, encode(log_id)?);
            if let Some(membership) = membership {
                let before = machine.members();
                machine.set_members(&rows(membership), &mut applied.state);
                members = Some((before, machine.members()));
                applied.state.put(Table::Meta, RAFT_MEMBERSHIP, encode(membership)?);
            }
            let writing = clock::now();
            let written = inner.state.read().write(&applied.state);
            written.inspect_err(|error| machine.write_failed(error)).map_err(io::Error::other)?;
            inner.hooks.committed(writing.elapsed());
            (applied, machine.revision())
        };
        if let Some((before, now)) = members {
            inner.hooks.members(&before, &now);
        }
        let (bytes, id) = (batch_bytes(&applied.state), to_disk_id(log_id));
        inner.hooks.commands_took(batch, &applied, begun.elapsed());
        inner.hooks.applied((id.term, id.index), revision, bytes, batch, applied);
        inner.hooks.took(id.index, begun.elapsed());
        Ok(())
    }

    fn meta(state: &State) -> io::Result<SnapshotMeta> {
        let read = |key| state.get(Table::Meta, key).map_err(io::Error::other);
        let last_log_id = read(RAFT_APPLIED)?.map(|bytes| decode(&bytes)).transpose()?;
        let last_membership = match read(RAFT_MEMBERSHIP)? {
            Some(bytes) => decode(&bytes)?,
            None => StoredMembership::default(),
        };
        Ok(SnapshotMeta { last_log_id, last_membership })
    }
}

/// The members' table as a membership has it. The table changes in the same batch as the membership
/// is applied with, and nowhere else, so both can never tell different stories (APPLY-1).
fn rows(membership: &StoredMembership) -> Vec<MemberAttributes> {
    let row = |(id, peer): (&u64, &Peer)| MemberAttributes {
        id: *id,
        name: peer.name.clone(),
        client_urls: Vec::new(),
        peer_urls: peer.peer_urls.clone(),
        is_learner: peer.learner,
    };
    membership.nodes().map(row).collect()
}

/// What a batch adds to the database at most.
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
        let meta = Self::meta(&self.state())?;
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
            // Unless somebody waits here, what is to be said to other members goes first: that
            // entries which came with the commit are durable, or the commit itself.
            if std::mem::take(&mut first) && !self.0.hooks.outcomes().is_anybody_waiting() {
                crew::later().await;
            }
            let _applying = self.0.applying.lock().await;
            self.apply_entry(entry).await?;
            if let Some(responder) = responder {
                responder.send(Answer);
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
        let _applying = self.0.applying.lock().await;
        let _installing = self.0.hooks.installing();
        let current = self.0.machine.read().applied_index();
        let incoming = meta.last_log_id.map_or((0, 0), |id| (id.index, to_disk_id(&id).term));
        lines::snapshot_applies(current, incoming, false);
        // Closing the old state would flush it afterwards. Its data is replaced, so this may fail.
        let old = self.state();
        let flushing = kijabi_base::tasks::blocking(move || drop(old.flush()));
        let replacing = async {
            let (state, machine) = self.opened(&snapshot).await?;
            if Self::meta(&state)?.last_log_id != meta.last_log_id {
                let what = "the snapshot's state is not at the log id it is said to be at";
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
            self.put_in_place(state, machine, meta).await
        };
        tokio::join!(replacing, flushing).0?;
        lines::snapshot_applies(current, incoming, true);
        *self.0.snapshot.lock() = Some((meta.clone(), snapshot));
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>>>
    {
        let current = self.0.snapshot.lock().clone();
        Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;

    /// Makes the state durable, so that the log before it may go, and keeps a view of it for a
    /// member that needs it.
    async fn build_snapshot(
        &mut self,
    ) -> io::Result<openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>> {
        lines::snapshot_begins(*self.0.hooks.watch_applied().borrow());
        let taken = self.checkpoint().await.map_err(|fault| self.state().record(fault));
        let (meta, checkpoint) = taken.map_err(io::Error::other)?;
        let index = meta.last_log_id.map_or(0, |id| id.index);
        lines::snapshot_saved(index);
        self.keep(meta.clone(), Arc::clone(&checkpoint));
        self.0.taken.send_replace(index);
        Ok(Snapshot { meta, snapshot: checkpoint })
    }
}

/// Whether an applied batch scheduled a compaction.
pub(crate) fn has_compaction(outcomes: &[Result<Outcome, kijabi_machine::Error>]) -> bool {
    outcomes.iter().any(|outcome| matches!(outcome, Ok(Outcome::Compaction(_))))
}
