//! etcd's `HashKV`, which gives the same result on every member and on etcd itself.
//!
//! At or below the compacted revision, only rows live at the hashed revision count, whether or not
//! the rest has been deleted yet. Compacting a revision therefore changes its hash, so recent
//! compaction hashes are cached to return the same value before and after.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks::{self, Shutdown};
use kijabi_disk::state::State;
use kijabi_machine::state::{StateError, StateReader, StateView, Table, Wanted};
use kijabi_machine::{CompactionBegun, Error, Row, read_in_parts};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::base::machine_lock::MachineLock;

/// Number of cached compaction hashes, as in etcd.
const CACHED_HASHES_MAX: usize = 10;
/// Keys visited in one hold of the machine's lock.
const KEYS_PER_LOCK: usize = 4_096;
/// Rows hashed between checks for shutdown.
const ROWS_PER_SHUTDOWN_CHECK: usize = 1_024;
/// The threads of one hash that a client waits for. They inherit the low priority of their caller.
const THREADS_MAX: usize = 4;
/// Fewer stored bytes are not worth another thread.
const THREAD_BYTES_MIN: u64 = 1 << 20;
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
        if let Ok(hash) = hash_rows(state, &live, 1, stop)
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
        let hash = hash_rows(state, &live, threads_for(state), &Shutdown::new())?;
        // A compaction in between may have removed rows that should have counted.
        if machine.read().compacted_revision() == compacted {
            return Ok(KvHash { hash, current, compacted, revision: up_to });
        }
    }
}

/// The rows at or below `compacted` that are live at `up_to`. Writes may interleave, since a past
/// revision does not change.
fn live_rows(machine: &MachineLock, compacted: i64, up_to: i64) -> LiveRows {
    let mut live = LiveRows { compacted, up_to, old: Vec::new(), is_empty: true, restored: None };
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
    compacted: i64,
    up_to: i64,
    /// Sorted.
    old: Vec<(i64, u32)>,
    /// Whether no row at all is alive; etcd then skips none.
    is_empty: bool,
    /// The revision of an empty row that is not stored.
    restored: Option<i64>,
}

fn stored_bytes(state: &dyn StateReader, from: &[u8], to: &[u8]) -> u64 {
    state.estimated_bytes(Wanted::Heads, from, to) + state.estimated_bytes(Wanted::Large, from, to)
}

fn threads_for(state: &dyn StateReader) -> usize {
    let bytes = stored_bytes(state, &Row::first_key_of(0), &Row::first_key_of(i64::MAX));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    ((bytes / THREAD_BYTES_MIN) as usize).clamp(1, cores.min(THREADS_MAX))
}

/// The CRC of some bytes, and their number, by which the CRCs of consecutive parts are combined.
#[derive(Default)]
struct PartHash {
    crc: u32,
    bytes: usize,
}

impl PartHash {
    fn add(&mut self, bytes: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.bytes += bytes.len();
    }
}

fn hash_rows(
    state: &dyn StateReader,
    live: &LiveRows,
    threads: usize,
    stop: &Shutdown,
) -> Result<u32, StateError> {
    // etcd accepts a negative revision too; it selects no rows.
    let end = live.up_to.saturating_add(1).max(0);
    // All parts read one snapshot, which does not fill the block cache.
    let snapshot = state.snapshot();
    let hash = |revisions| match &snapshot {
        Some(snapshot) => hash_part(&**snapshot, revisions, live, stop),
        None => hash_part(state, revisions, live, stop),
    };
    let parts = if threads > 1 {
        let end_key = Row::first_key_of(end);
        let estimate = |from: &[u8], to: &[u8]| stored_bytes(state, from, to.min(&end_key[..]));
        read_in_parts(live.up_to, threads, estimate, |from, to, (): &mut ()| {
            hash(from..to.unwrap_or(end))
        })?
    } else {
        vec![hash(0..end)?]
    };
    let name = crc32c::crc32c(Table::Key.name().as_bytes());
    Ok(parts.iter().fold(name, |crc, part| crc32c::crc32c_combine(crc, part.crc, part.bytes)))
}

fn hash_part(
    view: &dyn StateView,
    revisions: Range<i64>,
    live: &LiveRows,
    stop: &Shutdown,
) -> Result<PartHash, StateError> {
    let (mut rows, mut hash) = (0_usize, PartHash::default());
    let mut restored = live.restored.filter(|revision| revisions.contains(revision));
    let mut old = &live.old[live.old.partition_point(|row| row.0 < revisions.start)..];
    let (from, to) = (Row::first_key_of(revisions.start), Row::first_key_of(revisions.end));
    view.scan_in_bulk(&from, Some(&to), &mut |key, value| {
        rows += 1;
        if rows.is_multiple_of(ROWS_PER_SHUTDOWN_CHECK) && stop.is_triggered() {
            return ControlFlow::Break(());
        }
        let Some(row) = Row::parse(key) else { return ControlFlow::Continue(()) };
        if let Some(revision) = restored.take_if(|revision| *revision < row.main) {
            hash.add(&Row::first_key_of(revision));
        }
        while old.first().is_some_and(|first| *first < (row.main, row.sub)) {
            old = &old[1..];
        }
        let is_compacted = row.main <= live.compacted
            && !live.is_empty
            && old.first() != Some(&(row.main, row.sub));
        // A tombstone at the compacted revision is kept by some versions of etcd and not by
        // others, so it never counts.
        let is_old_tombstone = row.tombstone && row.main == live.compacted;
        if !is_compacted && !is_old_tombstone {
            hash.add(key);
            hash.add(value);
        }
        ControlFlow::Continue(())
    })?;
    if let Some(revision) = restored {
        hash.add(&Row::first_key_of(revision));
    }
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use kijabi_machine::{Machine, Settings};
    use kijabi_proto::command::command::Request;
    use kijabi_proto::command::{Batch, Command};
    use kijabi_proto::etcdserverpb as pb;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const REVISIONS: i64 = 1_300;

    /// Puts and deletions, with one compaction whose rows are still stored.
    fn seeded(rng: &mut StdRng, state: &Arc<State>, compact_at: i64) -> MachineLock {
        let mut machine = Machine::open(Arc::clone(state) as _, Settings::default()).unwrap();
        let mut index = 0;
        while machine.revision() < REVISIONS {
            let key = format!("k{:02}", rng.random_range(0..60)).into();
            // The few huge values outweigh whole parts, which leaves others empty.
            let bytes = [(1, 200_000), (40, 5_000), (500, 40)];
            let draw = rng.random_range(0..500);
            let mut value = vec![0_u8; bytes.iter().find(|it| draw < it.0).unwrap().1];
            rng.fill(&mut value[..]);
            let mut requests = vec![if rng.random_ratio(1, 8) {
                let range_end = format!("k{:02}", rng.random_range(0..60)).into();
                Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
            } else {
                Request::Put(pb::PutRequest { key, value: value.into(), ..Default::default() })
            }];
            if machine.revision() == compact_at {
                let compaction = pb::CompactionRequest { revision: compact_at, physical: false };
                requests.push(Request::Compaction(compaction));
            }
            let command = |request| Command { request: Some(request), ..Command::default() };
            let commands = requests.into_iter().map(command).collect();
            index += 1;
            let applied = machine.apply(0, index, 1, &Batch { commands, ..Batch::default() });
            state.write(&applied.unwrap().state).unwrap();
        }
        MachineLock::new(machine)
    }

    /// The CRC of the sorted rows that count, in one piece.
    fn hash_whole(state: &State, live: &LiveRows) -> u32 {
        let restored = live.restored.map(Row::first_key_of);
        let mut rows = Vec::from_iter(restored);
        let mut keep = |key: &[u8], value: &[u8]| {
            let row = Row::parse(key).unwrap();
            let is_kept = live.old.contains(&(row.main, row.sub))
                || live.is_empty && !(row.tombstone && row.main == live.compacted);
            if row.main <= live.up_to && (row.main > live.compacted || is_kept) {
                // The restored row follows the others of its revision.
                let after = live.restored.is_some_and(|revision| row.main <= revision);
                rows.insert(rows.len() - usize::from(after), [key, value].concat());
            }
            ControlFlow::Continue(())
        };
        state.scan(Table::Key, &[], None, &mut keep).unwrap();
        crc32c::crc32c(&[b"key".to_vec(), rows.concat()].concat())
    }

    #[test]
    fn parts_give_the_hash_of_the_whole() {
        for (seed, compact_at) in (0..).zip([0, 325, 700, 1_299]) {
            let (dir, mut rng) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(seed));
            let state = Arc::new(State::open(dir.path()).unwrap());
            let machine = seeded(&mut rng, &state, compact_at);
            let compacted = machine.read().compacted_revision();
            assert!(compact_at == 0 || compacted == compact_at);
            // Without files, parts begin at equal distances, such as at 325 and 650.
            if seed > 1 {
                state.flush().unwrap();
            }
            let lowest = compact_at.max(1);
            for up_to in [REVISIONS, rng.random_range(lowest..REVISIONS), lowest, -5] {
                for restored in [None, Some(1), Some(324), Some(325), Some(up_to)] {
                    let mut live = live_rows(&machine, compacted, up_to);
                    live.restored = restored.filter(|it| (1..=up_to).contains(it));
                    let expected = hash_whole(&state, &live);
                    for threads in 1..=THREADS_MAX {
                        let hash = hash_rows(&*state, &live, threads, &Shutdown::new()).unwrap();
                        assert_eq!(hash, expected, "{seed} {up_to} {restored:?} {threads}");
                    }
                }
            }
        }
    }
}
