//! The lock around the state machine.
//!
//! The writer excludes readers only while it changes memory, a few rows at a time. A wait can still
//! be long, as for an entry that admits no readers. Tasks that waited on the runtime's workers would
//! use them all up, and Raft's heartbeats would stop.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_machine::{Access, Machine};
use parking_lot::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Notify;

use super::door::Door;
use super::read_view::Views;
use super::role::RoleCell;
use super::sync::{AtomicU64, AtomicUsize, Mutex, RwLock};

/// How long a worker waits for the lock before it passes its other tasks to a new thread.
const WORKER_WAIT_MAX: Duration = Duration::from_millis(50);
/// A writer that had to wait this long keeps the lock for as long as it waited. Otherwise each of its
/// pauses would cost it one slow read.
const SLOW_READ: Duration = Duration::from_millis(1);

/// A wait still blocks the whole task, so within Raft's task group only the applier may lock it.
pub(crate) struct MachineLock {
    machine: RwLock<Machine>,
    /// Held by the [`Writer`], also while it admits readers.
    writer: Mutex<()>,
    live_bytes: AtomicU64,
    deletion_bytes: AtomicU64,
    /// Threads that have waited for longer than [`WORKER_WAIT_MAX`].
    blocked: AtomicUsize,
    unblocked: Notify,
    views: Views,
    role: RoleCell,
    door: Door,
}

impl MachineLock {
    pub(crate) fn new(machine: Machine) -> Self {
        Self {
            live_bytes: machine.live_bytes().into(),
            deletion_bytes: machine.deletion_bytes().into(),
            role: RoleCell::new(machine.standby()),
            door: Door::new(&machine),
            machine: RwLock::new(machine),
            writer: Mutex::new(()),
            blocked: 0.into(),
            unblocked: Notify::new(),
            views: Views::default(),
        }
    }

    /// The views of readers that outlast the lock.
    pub(crate) fn views(&self) -> &Views {
        &self.views
    }

    /// The store's role, without locking.
    pub(crate) fn role(&self) -> &RoleCell {
        &self.role
    }

    /// Whom a standby keeps out, without locking.
    pub(crate) fn door(&self) -> &Door {
        &self.door
    }

    /// [`Machine::live_bytes`] as readers last saw it, without locking.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes.load(SeqCst)
    }

    /// [`Machine::deletion_bytes`] after the last write, without locking.
    pub(crate) fn deletion_bytes(&self) -> u64 {
        self.deletion_bytes.load(SeqCst)
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Machine> {
        let guard = self.machine.try_read_for(self.worker_wait());
        guard.unwrap_or_else(|| self.block(|| self.machine.read()))
    }

    pub(crate) fn try_read_for(&self, timeout: Duration) -> Option<RwLockReadGuard<'_, Machine>> {
        self.machine.try_read().or_else(|| self.block(|| self.machine.try_read_for(timeout)))
    }

    pub(crate) fn write(&self) -> Writer<'_> {
        let turn = self.writer.try_lock_for(self.worker_wait());
        let turn = turn.unwrap_or_else(|| self.block(|| self.writer.lock()));
        Writer {
            lock: self,
            shared: Some(self.read()),
            exclusive: None,
            kept_until: None,
            _turn: turn,
        }
    }

    /// Backpressure: waits while threads are blocked, so that new requests do not each block
    /// another.
    pub(crate) async fn wait_unblocked(&self) {
        if self.is_blocked() {
            let unblocked = self.unblocked.notified();
            if self.is_blocked() {
                unblocked.await;
            }
        }
    }

    fn is_blocked(&self) -> bool {
        self.blocked.load(SeqCst) > 0
    }

    fn worker_wait(&self) -> Duration {
        if self.is_blocked() { Duration::ZERO } else { WORKER_WAIT_MAX }
    }

    #[cold]
    fn block<Guard>(&self, lock: impl FnOnce() -> Guard) -> Guard {
        self.blocked.fetch_add(1, SeqCst);
        let guard = match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(lock),
            _ => lock(),
        };
        if self.blocked.fetch_sub(1, SeqCst) == 1 {
            self.unblocked.notify_waiters();
        }
        guard
    }
}

/// The only writer. It shares the lock with readers until it first changes the machine.
pub(crate) struct Writer<'a> {
    lock: &'a MachineLock,
    shared: Option<RwLockReadGuard<'a, Machine>>,
    exclusive: Option<RwLockWriteGuard<'a, Machine>>,
    /// See [`SLOW_READ`].
    kept_until: Option<Instant>,
    _turn: MutexGuard<'a, ()>,
}

impl Writer<'_> {
    /// Admits readers until the next change.
    pub(crate) fn share(&mut self) {
        if let Some(exclusive) = self.exclusive.take() {
            self.lock.live_bytes.store(exclusive.live_bytes(), SeqCst);
            // Fair, or the next change would come before the waiting readers wake up.
            RwLockWriteGuard::unlock_fair(exclusive);
            self.shared = Some(self.lock.read());
        }
    }
}

impl Access for Writer<'_> {
    fn pause(&mut self) {
        if self.kept_until.is_none_or(|until| clock::now() >= until) {
            self.share();
        }
    }
}

impl Deref for Writer<'_> {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        self.exclusive.as_deref().or(self.shared.as_deref()).expect("one of the guards is held")
    }
}

impl DerefMut for Writer<'_> {
    fn deref_mut(&mut self) -> &mut Machine {
        let Self { lock, shared, exclusive, kept_until, .. } = self;
        exclusive.get_or_insert_with(|| {
            (*shared, *kept_until) = (None, None);
            lock.machine.try_write().unwrap_or_else(|| {
                let (started, guard) =
                    (clock::now(), lock.machine.try_write_for(lock.worker_wait()));
                let guard = guard.unwrap_or_else(|| lock.block(|| lock.machine.write()));
                let waited = started.elapsed();
                *kept_until = (waited >= SLOW_READ).then(|| clock::now() + waited);
                guard
            })
        })
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.lock.live_bytes.store(self.live_bytes(), SeqCst);
        self.lock.deletion_bytes.store(self.deletion_bytes(), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use futures::FutureExt as _;
    use kijabi_disk::state::State;
    use kijabi_machine::Settings;
    use kijabi_proto::command::{Batch, Command, command::Request};
    use kijabi_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};

    use super::*;

    /// Runs a reader in each pause.
    struct Beside<'a, F>(Writer<'a>, F);

    impl<F> Deref for Beside<'_, F> {
        type Target = Machine;

        fn deref(&self) -> &Machine {
            &self.0
        }
    }

    impl<F> DerefMut for Beside<'_, F> {
        fn deref_mut(&mut self) -> &mut Machine {
            &mut self.0
        }
    }

    impl<F: FnMut()> Access for Beside<'_, F> {
        fn pause(&mut self) {
            self.0.pause();
            self.1();
        }
    }

    #[test]
    fn a_get_does_not_wait_for_a_long_apply() {
        let directory = tempfile::tempdir().unwrap();
        let state = Arc::new(State::open(directory.path()).unwrap());
        let lock = MachineLock::new(Machine::open(state.clone(), Settings::default()).unwrap());
        let command = |request| Command { request: Some(request), ..Default::default() };
        let put = |n: u32| PutRequest { key: n.to_string().into(), ..Default::default() };
        let commands = (0..6_400).map(put).map(Request::Put).map(command).collect();
        let applied = lock.write().apply(0, 1, 1, &Batch { commands, ..Default::default() });
        state.write(&applied.unwrap().state).unwrap();
        let get = || {
            let machine = lock.machine.try_read().expect("the get would wait");
            assert_eq!(lock.live_bytes(), machine.live_bytes());
            let plan = machine.range(&RangeRequest { key: "0".into(), ..Default::default() });
            let response = plan.unwrap().fetch(&*state).unwrap();
            (response.header.unwrap().revision, response.kvs.len())
        };
        let all = DeleteRangeRequest { key: "0".into(), range_end: "a".into(), prev_kv: true };
        let batch =
            Batch { commands: vec![command(Request::DeleteRange(all))], ..Default::default() };
        let mut seen = Vec::new();
        let mut writer = Beside(lock.write(), || seen.push(get()));
        let applied = Machine::apply_unpublished(&mut writer, 0, 2, 1, &batch).unwrap();
        state.write(&applied.state).unwrap();
        writer.pause();
        assert!(lock.writer.is_locked());
        writer.publish();
        drop(writer);
        assert!(seen.len() > 100 && seen.iter().all(|it| *it == (6_401, 1)), "{seen:?}");
        assert_eq!((get(), lock.live_bytes()), ((6_402, 0), lock.read().live_bytes()));
    }

    #[test]
    fn the_only_worker_runs_other_tasks_while_one_waits() {
        let directory = tempfile::tempdir().unwrap();
        let state = Arc::new(State::open(directory.path()).unwrap());
        let lock = Arc::new(MachineLock::new(Machine::open(state, Settings::default()).unwrap()));
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (mut applying, shared, (beat, beats)) =
            (lock.write(), Arc::clone(&lock), mpsc::channel());
        applying.publish();
        let reader = runtime.spawn(async move { shared.read().revision() });
        runtime.spawn(async move { beat.send(()) });
        beats.recv_timeout(Duration::from_secs(30)).unwrap();
        let mut admitted = Box::pin(lock.wait_unblocked());
        assert!((&mut admitted).now_or_never().is_none());
        drop(applying);
        assert_eq!(runtime.block_on(reader).unwrap(), 1);
        assert!(admitted.now_or_never().is_some());
    }
}
