//! A member's applier, machine, RocksDB and hub, without Raft and without a runtime's tasks.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use kijabi_common::clock;
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::state::State;
use kijabi_disk::wal::{LogEntry, LogId};
use kijabi_interleave::may_switch;
use kijabi_machine::state::{
    StateBatch, StateError, StateReader, StateView, Table, VisitPair, Wanted,
};
use kijabi_machine::{Machine, Settings};
use parking_lot::Mutex;
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::model::Model;
use crate::base::ids::{MemberId, Term};
use crate::base::machine_lock::MachineLock;
use crate::hub::Hub;
use crate::replication::apply_hooks::ApplyHooks;
use crate::replication::consensus::Applier;
use crate::replication::pending_proposals::PendingProposals;
use crate::replication::types::BATCH;
use crate::telemetry::metrics::Metrics;

/// The entries that are applied before the threads start.
const EARLY_ENTRIES: usize = 3;

/// A fault in the order of an entry's steps, which the exploration must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Planted {
    /// Readers see the revision before its rows are written.
    EarlyRevision,
    /// Watchers get the events before readers see their revision.
    EarlyEvents,
}

/// What is too slow to make for each seed.
struct Shared {
    home: StateHome,
    state: Arc<State>,
    metrics: Arc<Metrics>,
    reached: Mutex<BTreeSet<&'static str>>,
}

pub(crate) struct Member {
    pub(crate) model: Model,
    pub(crate) machine: Arc<MachineLock>,
    pub(crate) hub: Arc<Hub>,
    hooks: ApplyHooks,
    shared: Arc<Shared>,
    planted: Option<Planted>,
}

/// Runs `scenario` on a new member for each seed. Returns the cases that were [`Member::reached`].
pub(crate) fn explore(
    seeds: u64,
    planted: Option<Planted>,
    scenario: fn(&Arc<Member>, &mut SmallRng),
) -> Result<Vec<&'static str>, String> {
    let directory = tempfile::tempdir().unwrap();
    let (home, state) = StateHome::load(&directory.path().join("snap")).unwrap();
    let (state, metrics) = (Arc::new(state), Arc::new(Metrics::new(MemberId(1), "test", 0)));
    let shared = Arc::new(Shared { home, state, metrics, reached: Mutex::default() });
    // The writer's pauses depend on the clock, and a seed must repeat.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    let (_entered, each) = (runtime.enter(), Arc::clone(&shared));
    kijabi_interleave::seeded(seeds, move |seed| {
        let mut rng = SmallRng::seed_from_u64(seed);
        let member = Member::new(Arc::clone(&each), Model::draw(&mut rng), planted);
        member.apply(0..EARLY_ENTRIES, &mut rng);
        scenario(&Arc::new(member), &mut rng);
    })?;
    Ok(shared.reached.lock().iter().copied().collect())
}

impl Shared {
    fn hooks(&self, hub: Arc<Hub>) -> ApplyHooks {
        let pending = PendingProposals::new(MemberId(1), Term(0));
        ApplyHooks::new(clock::now(), hub, 0, pending, Arc::clone(&self.metrics))
    }
}

impl Member {
    fn new(shared: Arc<Shared>, model: Model, planted: Option<Planted>) -> Self {
        let mut wipe = StateBatch::default();
        let scanned = shared.state.scan_all(&mut |table, key, _| {
            wipe.delete(table, key);
            ControlFlow::Continue(())
        });
        scanned.and_then(|()| shared.state.write(&wipe)).unwrap();
        let backend = Arc::new(Switching(Arc::clone(&shared.state)));
        let machine = Machine::open(backend, Settings::default()).unwrap();
        let (machine, hub) = (Arc::new(MachineLock::new(machine)), Hub::new(1));
        Self { model, machine, hooks: shared.hooks(Arc::clone(&hub)), hub, shared, planted }
    }

    /// Notes a case that the test must not miss.
    pub(crate) fn reached(&self, case: &'static str) {
        self.shared.reached.lock().insert(case);
    }

    /// The newest revision that a client may have been told of as written.
    pub(crate) fn acknowledged(&self) -> i64 {
        let index = *self.hooks.watch_applied().borrow() as usize;
        index.checked_sub(1).map_or(1, |at| self.model.entries[at].1)
    }

    /// The job of the apply loop.
    pub(crate) fn apply_rest(&self, rng: &mut SmallRng) {
        self.apply(EARLY_ENTRIES..self.model.entries.len(), rng);
    }

    fn applier(&self, hooks: ApplyHooks) -> Applier {
        let (state, home) = (Arc::clone(&self.shared.state), self.shared.home.clone());
        Applier::new(Arc::clone(&self.machine), state, home, Settings::default(), hooks)
    }

    /// Applies entries, with steps of compaction between them.
    fn apply(&self, entries: Range<usize>, rng: &mut SmallRng) {
        let applier = self.applier(self.hooks.clone());
        for at in entries {
            let ((batch, revision), index) = (&self.model.entries[at], at as u64 + 1);
            let (id, data) = (LogId { term: 1, index }, batch.encode_to_vec().into());
            let entry = LogEntry { id, kind: BATCH, data };
            if let Some(planted) = self.planted {
                self.apply_wrongly(at, planted);
            } else if rng.random_ratio(1, 10) {
                // As with a snapshot, the hub gets no events.
                let elsewhere = self.shared.hooks(Hub::new(self.acknowledged()));
                self.applier(elsewhere).replay(entry).unwrap();
                self.hooks.snapshot_installed((Term(1), index), *revision);
            } else {
                applier.replay(entry).unwrap();
            }
            for _ in 0..rng.random_range(0..3) {
                applier.compact_step(rng.random_range(1..20)).now_or_never().unwrap().unwrap();
            }
        }
    }

    /// The applier's steps, with one of them too early.
    fn apply_wrongly(&self, at: usize, planted: Planted) {
        let (mut machine, batch) = (self.machine.write(), &self.model.entries[at].0);
        let applied = Machine::apply_unpublished(&mut machine, 0, at as u64 + 1, 1, batch).unwrap();
        if planted == Planted::EarlyRevision {
            machine.publish();
        }
        if Machine::allows_readers(batch) {
            machine.share();
        }
        self.shared.state.write(&applied.state).unwrap();
        if planted == Planted::EarlyRevision {
            drop(machine);
            self.hub.publish(&applied.events);
        } else {
            self.hub.publish(&applied.events);
            machine.publish();
        }
    }
}

/// A backend before whose reads other threads may run.
struct Switching(Arc<State>);

impl Switching {
    fn state(&self) -> &dyn StateReader {
        may_switch();
        &*self.0
    }
}

impl StateView for Switching {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.state().get(table, key)
    }

    fn get_record(&self, key: &[u8], large: bool) -> Result<Option<Bytes>, StateError> {
        self.state().get_record(key, large)
    }

    fn scan_rows(
        &self,
        wanted: Wanted,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.state().scan_rows(wanted, from, to, visit)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), StateError> {
        self.state().scan(table, from, to, visit)
    }
}

impl StateReader for Switching {
    fn with_view(&self, read: &mut dyn FnMut(&dyn StateView)) {
        self.state().with_view(read);
    }

    fn snapshot(&self) -> Option<Box<dyn StateView + Send + Sync + '_>> {
        self.state().snapshot()
    }

    /// So small that the record cache reads ahead, and fills up.
    fn cache_bytes_max(&self) -> usize {
        2 << 10
    }
}
