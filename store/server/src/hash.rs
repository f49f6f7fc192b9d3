//! etcd's hash of the key space, the same on every member and on etcd itself.
//!
//! Owns: which rows count, and the hashes of the last compactions. Must not know: gRPC. A newcomer's
//! trap: at or below the compacted revision only what was alive at the hashed revision counts,
//! whether the compaction has already removed the rest or not. So the hash of a revision changes when
//! it is compacted; who asks for it before and after must get the same, hence the ones that are kept.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::tasks::{self, Shutdown};
use kijabi_disk::state::State;
use kijabi_machine::state::{StateReader, Table};
use kijabi_machine::{CompactionBegun, Error, Row};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::machine_lock::MachineLock;

/// Hashes of compactions that are kept, etcd's number.
const KEPT: usize = 10;
/// Keys that are looked at while the machine is locked.
const KEYS_AT_ONCE: usize = 4_096;
/// Rows that are hashed between two looks whether the member stops.
const ROWS_BETWEEN_LOOKS: usize = 1_024;
/// Bytes of a key space that is hashed before each compaction: the most that etcd is meant to hold.
const HASHED_BYTES_MAX: u64 = 8 << 30;

/// A hash and what it is of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hashed {
    pub(crate) hash: u32,
    /// The current revision.
    pub(crate) current: i64,
    /// The compacted revision.
    pub(crate) compacted: i64,
    /// The last revision that counts.
    pub(crate) upto: i64,
}

/// The hashes of the last compactions, each taken before its rows went. They are lost at a restart, as
/// in etcd.
#[derive(Debug)]
pub(crate) struct CompactionHashes {
    last: Mutex<VecDeque<Hashed>>,
    /// Held while one is taken.
    taking: Arc<tokio::sync::Mutex<()>>,
    /// The last compaction whose hash is here, or never will be.
    settled: watch::Sender<i64>,
}

// === impl CompactionHashes ===

impl Default for CompactionHashes {
    fn default() -> Self {
        Self {
            last: Mutex::default(),
            taking: Arc::default(),
            settled: watch::Sender::new(i64::MIN),
        }
    }
}

impl CompactionHashes {
    /// Takes the hash of what a compaction that has just begun is going to cut, unless the member
    /// stops meanwhile.
    pub(crate) async fn take(
        self: Arc<Self>,
        begun: CompactionBegun,
        machine: Arc<MachineLock>,
        state: Arc<State>,
        stop: Shutdown,
    ) {
        let taking = Arc::clone(&self.taking).lock_owned().await;
        let hashing = move || {
            self.hash(begun, &machine, &*state, &stop);
            // Whoever waits for the end wants to close the state.
            drop((machine, state));
            drop(taking);
        };
        tasks::upkeep("hash of a compaction", hashing).await;
    }

    /// Waits until none is being taken.
    pub(crate) async fn end(&self) {
        drop(self.taking.lock().await);
    }

    // Differs from etcd: no hash is taken of more than any etcd is meant to hold.
    fn hash(
        &self,
        begun: CompactionBegun,
        machine: &MachineLock,
        state: &dyn StateReader,
        stop: &Shutdown,
    ) {
        let CompactionBegun { after, revision, resumed } = begun;
        if !resumed && machine.read().live_bytes() <= HASHED_BYTES_MAX {
            let alive = alive_at(machine, after, revision);
            // Only a state that came from another member meanwhile may lack rows.
            if let Ok(hash) = hash_rows(state, after, revision, &alive, stop)
                && machine.read().compaction_finished() == after
                && !stop.is_triggered()
            {
                let mut last = self.last.lock();
                last.push_back(Hashed {
                    hash,
                    current: revision,
                    compacted: after,
                    upto: revision,
                });
                if last.len() > KEPT {
                    last.pop_front();
                }
            }
        }
        self.settled.send_replace(revision);
    }

    /// The hash of a revision that was compacted, if it is kept. One that is being taken is waited
    /// for, at most for `limit`.
    pub(crate) async fn of(
        &self,
        revision: i64,
        machine: &MachineLock,
        limit: Duration,
    ) -> Option<Hashed> {
        let is_under_way = {
            let machine = machine.read();
            machine.compacted_revision() == revision && machine.compaction_finished() < revision
        };
        if is_under_way {
            let mut settled = self.settled.subscribe();
            let _ = tokio::time::timeout(limit, settled.wait_for(|upto| *upto >= revision)).await;
        }
        self.kept(revision).map(|hashed| Hashed { current: machine.read().revision(), ..hashed })
    }

    /// The hash of a revision that was compacted, if it is here.
    pub(crate) fn kept(&self, revision: i64) -> Option<Hashed> {
        self.last.lock().iter().find(|hashed| hashed.upto == revision).copied()
    }
}

/// Hashes the key space up to the revision `asked` for; 0 is the current one.
pub(crate) fn hash_kv(
    machine: &MachineLock,
    state: &dyn StateReader,
    asked: i64,
) -> Result<Hashed, Error> {
    loop {
        let (current, compacted) = {
            let machine = machine.read();
            (machine.revision(), machine.compacted_revision())
        };
        if asked > 0 && asked < compacted {
            return Err(Error::Compacted);
        }
        if asked > current {
            return Err(Error::FutureRevision);
        }
        let upto = if asked == 0 { current } else { asked };
        let alive = alive_at(machine, compacted, upto);
        let hash = hash_rows(state, compacted, upto, &alive, &Shutdown::new())?;
        // A compaction in between may have removed rows that should have counted.
        if machine.read().compacted_revision() == compacted {
            return Ok(Hashed { hash, current, compacted, upto });
        }
    }
}

/// The rows alive at `upto` among those at or below `compacted`. Those who write do not wait for
/// it: what existed at a revision does not change.
fn alive_at(machine: &MachineLock, compacted: i64, upto: i64) -> Alive {
    let mut alive = Alive { old: Vec::new(), none: true };
    let mut next = Some(Box::<[u8]>::default());
    while let Some(from) = next {
        next = machine.read().visit_part_at(upto, &from, KEYS_AT_ONCE, |row| {
            alive.none = false;
            if row.main <= compacted {
                alive.old.push((row.main, row.sub));
            }
        });
    }
    alive.old.sort_unstable();
    alive
}

struct Alive {
    /// In order.
    old: Vec<(i64, u32)>,
    /// Whether no row at all is alive; etcd then skips none.
    none: bool,
}

fn hash_rows(
    state: &dyn StateReader,
    compacted: i64,
    upto: i64,
    alive: &Alive,
    stop: &Shutdown,
) -> Result<u32, Error> {
    let mut rows = 0_usize;
    let mut crc = crc32c::crc32c(Table::Key.name().as_bytes());
    // Nothing is as old as a negative revision, which etcd takes, too.
    let end = Row::first_key_of(upto.saturating_add(1).max(0));
    state.scan(Table::Key, &[], Some(&end), &mut |key, value| {
        rows += 1;
        if rows.is_multiple_of(ROWS_BETWEEN_LOOKS) && stop.is_triggered() {
            return ControlFlow::Break(());
        }
        let Some(row) = Row::parse(key) else { return ControlFlow::Continue(()) };
        let due = row.main <= compacted
            && !alive.none
            && alive.old.binary_search(&(row.main, row.sub)).is_err();
        // A tombstone at the compacted revision is kept by some versions of etcd and not by
        // others, so it never counts.
        let is_old_tombstone = row.tombstone && row.main == compacted;
        if !due && !is_old_tombstone {
            crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value);
        }
        ControlFlow::Continue(())
    })?;
    Ok(crc)
}
