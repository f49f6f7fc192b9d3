//! etcd's `HashKV`, which gives the same result on every member and on etcd itself.
//!
//! At or below the compacted revision, only rows live at the hashed revision count, whether or not
//! the rest has been deleted yet. Compacting a revision therefore changes its hash, so recent
//! compaction hashes are cached to return the same value before and after.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks::{self, Shutdown};
use kijabi_disk::state::State;
use kijabi_machine::state::{StateReader, StateView, Table};
use kijabi_machine::{CompactionBegun, Error, Row};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::base::machine_lock::MachineLock;

/// Number of cached compaction hashes, as in etcd.
const CACHED_HASHES_MAX: usize = 10;
/// Keys visited in one hold of the machine's lock.
const KEYS_PER_LOCK: usize = 4_096;
/// Rows hashed between checks for shutdown.
const ROWS_PER_SHUTDOWN_CHECK: usize = 1_024;
/// Largest key space that is hashed before each compaction.
pub(crate) const HASHED_BYTES_MAX: u64 = 32 << 20;
/// The same with the gate `CompactHashCheck`: etcd's recommended maximum.
pub(crate) const CHECKED_BYTES_MAX: u64 = 8 << 30;

/// A hash and the revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// The result of `HashKV`.
    pub hash: u32,
    /// The current revision.
    pub current: i64,
    /// The compacted revision.
    pub compacted: i64,
    /// The last revision included.
    pub revision: i64,
}

/// The hashes of recent compactions, each computed before its rows were deleted. They are lost at a
/// restart, as in etcd.
#[derive(Debug)]
pub(crate) struct CompactionHashes {
    cache: Mutex<VecDeque<KvHash>>,
    /// Held while a hash is being computed.
    running: Arc<tokio::sync::Mutex<()>>,
    /// The last compaction whose hash is cached or was skipped.
    finished: watch::Sender<i64>,
}

// === impl CompactionHashes ===

impl Default for CompactionHashes {
    fn default() -> Self {
        Self {
            cache: Mutex::default(),
            running: Arc::default(),
            finished: watch::Sender::new(i64::MIN),
        }
    }
}

impl CompactionHashes {
    /// Hashes the range of a compaction that has just started, in a store of at most `bytes_max`.
    /// Aborts on shutdown.
    // Differs from etcd: it hashes a store of any size, which costs more than most compactions.
    pub(crate) async fn compute(
        self: Arc<Self>,
        compaction: CompactionBegun,
        machine: Arc<MachineLock>,
        state: Arc<State>,
        bytes_max: u64,
        stop: Shutdown,
    ) {
        if compaction.resumed || machine.live_bytes() > bytes_max {
            self.finished.send_replace(compaction.revision);
            return;
        }
        let guard = Arc::clone(&self.running).lock_owned().await;
        let hashing = move || {
            self.hash(compaction, &machine, &*state, &stop);
            // Release the state first: the caller of `wait_idle` is about to close it.
            drop((machine, state));
            drop(guard);
        };
        tasks::upkeep("hash of a compaction", hashing).await;
    }

    /// Waits until no hash is being computed.
    pub(crate) async fn wait_idle(&self) {
        drop(self.running.lock().await);
    }

    fn hash(
        &self,
        compaction: CompactionBegun,
        machine: &MachineLock,
        state: &dyn StateReader,
        stop: &Shutdown,
    ) {
        let CompactionBegun { after, revision, .. } = compaction;
        let live = live_rows(machine, after, revision);
        // Rows can be missing only if a snapshot was installed meanwhile.
        if let Ok(hash) = hash_rows(state, after, revision, &live, stop)
            && machine.read().compaction_finished() == after
            && !stop.is_triggered()
        {
            let mut cache = self.cache.lock();
            cache.push_back(KvHash { hash, current: revision, compacted: after, revision });
            if cache.len() > CACHED_HASHES_MAX {
                cache.pop_front();
            }
        }
        self.finished.send_replace(revision);
    }

    /// The cached hash of a compacted revision. Waits up to `timeout` if it is being computed.
    pub(crate) async fn get(
        &self,
        revision: i64,
        machine: &MachineLock,
        timeout: Duration,
    ) -> Option<KvHash> {
        let is_running = {
            let machine = machine.read();
            machine.compacted_revision() == revision && machine.compaction_finished() < revision
        };
        if is_running {
            let mut finished = self.finished.subscribe();
            let _ =
                tokio::time::timeout(timeout, finished.wait_for(|up_to| *up_to >= revision)).await;
        }
        self.cached(revision).map(|hashed| KvHash { current: machine.read().revision(), ..hashed })
    }

    /// The cached hash of a compacted revision, without waiting.
    pub(crate) fn cached(&self, revision: i64) -> Option<KvHash> {
        self.cache.lock().iter().find(|hashed| hashed.revision == revision).copied()
    }
}

/// Hashes the key space up to revision `requested`; 0 is the current one.
pub(crate) fn hash_kv(
    machine: &MachineLock,
    state: &dyn StateReader,
    requested: i64,
) -> Result<KvHash, Error> {
    hash_kv_restored(machine, state, requested, None)
}

/// Hashes as an etcd does whose last restore left an empty row at revision `restored`. It takes that
/// row for a key that is never deleted, and Kijabi has no such row.
pub(crate) fn hash_kv_restored(
    machine: &MachineLock,
    state: &dyn StateReader,
    requested: i64,
    restored: Option<i64>,
) -> Result<KvHash, Error> {
    loop {
        let (current, compacted) = {
            let machine = machine.read();
            (machine.revision(), machine.compacted_revision())
        };
        if requested > 0 && requested < compacted {
            return Err(Error::Compacted);
        }
        if requested > current {
            return Err(Error::FutureRevision);
        }
        let up_to = if requested == 0 { current } else { requested };
        let mut live = live_rows(machine, compacted, up_to);
        live.restored = restored.filter(|revision| *revision <= up_to);
        live.is_empty &= live.restored.is_none();
        let hash = hash_rows(state, compacted, up_to, &live, &Shutdown::new())?;
        // A compaction in between may have removed rows that should have counted.
        if machine.read().compacted_revision() == compacted {
            return Ok(KvHash { hash, current, compacted, revision: up_to });
        }
    }
}

/// The rows at or below `compacted` that are live at `up_to`. Writes may interleave, since a past
/// revision does not change.
fn live_rows(machine: &MachineLock, compacted: i64, up_to: i64) -> LiveRows {
    let mut live = LiveRows { old: Vec::new(), is_empty: true, restored: None };
    let mut next = Some(Box::<[u8]>::default());
    while let Some(from) = next {
        next = machine.read().visit_part_at(up_to, &from, KEYS_PER_LOCK, |row| {
            live.is_empty = false;
            if row.main <= compacted {
                live.old.push((row.main, row.sub));
            }
        });
    }
    live.old.sort_unstable();
    live
}

struct LiveRows {
    /// Sorted.
    old: Vec<(i64, u32)>,
    /// Whether no row at all is alive; etcd then skips none.
    is_empty: bool,
    /// The revision of an empty row that is not stored.
    restored: Option<i64>,
}

fn hash_rows(
    state: &dyn StateReader,
    compacted: i64,
    up_to: i64,
    live: &LiveRows,
    stop: &Shutdown,
) -> Result<u32, Error> {
    let (mut rows, mut restored) = (0_usize, live.restored);
    let mut crc = crc32c::crc32c(Table::Key.name().as_bytes());
    // etcd accepts a negative revision too; it selects no rows.
    let end = Row::first_key_of(up_to.saturating_add(1).max(0));
    // A snapshot does not fill the block cache.
    let snapshot = state.snapshot();
    let view: &dyn StateView = match &snapshot {
        Some(snapshot) => &**snapshot,
        None => state,
    };
    view.scan(Table::Key, &[], Some(&end), &mut |key, value| {
        rows += 1;
        if rows.is_multiple_of(ROWS_PER_SHUTDOWN_CHECK) && stop.is_triggered() {
            return ControlFlow::Break(());
        }
        let Some(row) = Row::parse(key) else { return ControlFlow::Continue(()) };
        if let Some(revision) = restored.take_if(|revision| *revision < row.main) {
            crc = crc32c::crc32c_append(crc, &Row::first_key_of(revision));
        }
        let is_compacted = row.main <= compacted
            && !live.is_empty
            && live.old.binary_search(&(row.main, row.sub)).is_err();
        // A tombstone at the compacted revision is kept by some versions of etcd and not by
        // others, so it never counts.
        let is_old_tombstone = row.tombstone && row.main == compacted;
        if !is_compacted && !is_old_tombstone {
            crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value);
        }
        ControlFlow::Continue(())
    })?;
    Ok(restored.map_or(crc, |revision| crc32c::crc32c_append(crc, &Row::first_key_of(revision))))
}
