//! Runs openraft's storage test suite, and tests the check of the applied index.

use std::sync::Arc;

use kijabi_common::clock;
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::vfs::RealVfs;
use kijabi_disk::wal::{Wal, WalOptions};
use kijabi_machine::{Machine, Settings};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::base::ids::Term;
use crate::base::machine_lock::MachineLock;
use crate::hub::Hub;
use crate::replication::apply_hooks::ApplyHooks;
use crate::replication::pending_proposals::PendingProposals;
use crate::telemetry::metrics::Metrics;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, Applier, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, Applier), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        // Small files and no cache, so that the suite crosses segments and reads from disk.
        let options =
            WalOptions { segment_bytes: 4096, cache_bytes_max: 0, ..WalOptions::default() };
        let wal = Wal::open(Arc::new(RealVfs), &dir.path().join("wal"), options).unwrap();
        let (home, state) = StateHome::load(&dir.path().join("snap")).unwrap();
        let state = Arc::new(state);
        let machine = Machine::open(Arc::clone(&state) as _, Settings::default()).unwrap();
        let hub = Hub::new(machine.revision());
        let metrics = Arc::new(Metrics::new(MemberId(1), "test", 0));
        let hooks = ApplyHooks::new(
            clock::now(),
            hub,
            0,
            PendingProposals::new(MemberId(1), Term(0)),
            metrics,
        );
        let machine = Arc::new(MachineLock::new(machine));
        let applier = Applier::new(machine, state, home, Settings::default(), hooks);
        Ok((dir, LogStore::new(wal), applier))
    }
}

// openraft's suite makes its ids from numbers.
impl From<u64> for Term {
    fn from(term: u64) -> Self {
        Self(term)
    }
}

impl From<u64> for MemberId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_storage_passes_openrafts_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[cfg(debug_assertions)]
#[tokio::test]
#[should_panic(expected = "Apply1 violated: the state is at entry 0, its applied index is 1")]
async fn applied_index_without_its_state_is_detected() {
    use openraft::storage::RaftStateMachine as _;
    let (_dir, _log, mut applier) = Builder.build().await.unwrap();
    let mut batch = kijabi_machine::state::StateBatch::default();
    seed::write_state(&BTreeMap::from([(MemberId(1), Peer::default())]), Term(1), &mut batch)
        .unwrap();
    applier.state().write(&batch).unwrap();
    let _ = applier.applied_state().await;
}

#[tokio::test]
async fn only_a_single_voter_requires_a_complete_log() {
    let (_dir, log, _applier) = Builder.build().await.unwrap();
    let check = |is_only_voter| check_log(&log, &AppliedState { applied: Some(5), is_only_voter });
    assert_eq!(check(true), Err("the state is at entry 5, but the raft log is empty".into()));
    assert_eq!(check(false), Ok(()), "the others have it");
}
