//! Tests of the state in RocksDB.

use super::*;

fn batch(pairs: &[(&str, &str)]) -> StateBatch {
    let mut batch = StateBatch::default();
    for (key, value) in pairs {
        batch.put(Table::Key, key.as_bytes(), Bytes::copy_from_slice(value.as_bytes()));
    }
    batch
}

fn scanned(state: &State, from: &str, to: Option<&str>) -> Vec<String> {
    let mut keys = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        keys.push(format!("{}={}", String::from_utf8_lossy(key), String::from_utf8_lossy(value)));
        ControlFlow::Continue(())
    };
    state.scan(Table::Key, from.as_bytes(), to.map(str::as_bytes), &mut visit).unwrap();
    keys
}

/// Low-priority compactions fall behind on a busy machine and then stall writes.
#[test]
fn compactions_run_at_the_priority_of_writes() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    for value in ["1", "2"] {
        state.write(&batch(&[("a", value)])).unwrap();
        state.flush().unwrap();
    }
    state.compact_files();
    let threads = procfs::process::Process::myself().unwrap().tasks().unwrap();
    let threads = threads.flatten().filter_map(|it| it.stat().ok());
    let lowest = threads.filter(|it| it.comm == "rocksdb:low").map(|it| it.nice as i32).max();
    assert_eq!(lowest, Some(rustix::process::getpriority_process(None).unwrap()));
}

#[test]
fn a_view_keeps_the_records_that_it_began_with() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    state.write(&batch(&[("a", "1")])).unwrap();
    let view = state.view();
    state.write(&batch(&[("a", "2")])).unwrap();
    assert_eq!(view.get_record(b"a", false).unwrap().unwrap(), "1");
}

#[test]
fn a_record_that_is_read_once_stays_out_of_the_block_cache() {
    let dir = tempfile::tempdir().unwrap();
    let (state, value) = (State::open(dir.path()).unwrap(), "x".repeat(3_000));
    state.write(&batch(&[("a", &value)])).unwrap();
    state.flush().unwrap();
    let before = state.cached_bytes();
    assert_eq!(state.get_record_once(b"a", false).unwrap().unwrap(), value);
    assert!(state.cached_bytes() < before + value.len());
    state.get_record(b"a", false).unwrap();
    assert!(state.cached_bytes() > before + value.len());
}

/// The memtable of this table is unsorted.
#[test]
fn scans_of_leases_find_the_last_write_of_each_in_order() {
    let leases = |view: &dyn kijabi_machine::state::StateView| {
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((key[0], value[0]));
            ControlFlow::Continue(())
        };
        view.scan(Table::Lease, &[2], None, &mut visit).unwrap();
        rows
    };
    let write = |state: &State, rounds: std::ops::Range<u8>, revoked: u8| {
        for round in rounds {
            let mut batch = StateBatch::default();
            for id in [4, 1, 2, 3] {
                batch.put(Table::Lease, [id], vec![round]);
            }
            batch.delete(Table::Lease, [revoked]);
            state.write(&batch).unwrap();
        }
    };
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    write(&state, 0..50, 3);
    let view = state.view();
    write(&state, 50..100, 4);
    for _ in ["in the memtable", "in a file"] {
        assert_eq!(leases(&view), [(2, 49), (4, 49)]);
        assert_eq!(leases(&state), [(2, 99), (3, 99)]);
        state.flush().unwrap();
    }
    write(&state, 100..150, 2);
    assert_eq!(leases(&state), [(3, 149), (4, 149)]);
    drop(view);
    state.flush().unwrap();
    drop(state);
    assert_eq!(leases(&State::open(dir.path()).unwrap()), [(3, 149), (4, 149)]);
}

#[test]
fn cold_blocks_are_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    for key in 0..200 {
        state.write(&batch(&[(&format!("{key:03}"), &"x".repeat(3_000))])).unwrap();
    }
    state.flush().unwrap();
    assert_eq!(scanned(&state, "", None).len(), 200);
    let read = state.cached_bytes();
    assert!(read > 500_000, "{read}");
    for _ in 0..10 {
        state.forget_cold_blocks();
    }
    assert!(state.cached_bytes() < read / 4, "{} of {read}", state.cached_bytes());
    assert_eq!(scanned(&state, "", None).len(), 200);
}

#[test]
fn a_batch_is_visible_at_once_and_durable_after_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    state.write(&batch(&[("a", "1"), ("b", "2"), ("c", "3")])).unwrap();
    assert_eq!(scanned(&state, "a", Some("c")), ["a=1", "b=2"]);
    assert_eq!(state.get(Table::Key, b"c").unwrap().as_deref(), Some(&b"3"[..]));
    assert_eq!(state.get(Table::Meta, b"c").unwrap(), None);
    let keys = ["c", "x", "a"].map(|key| (key.into(), false));
    let mut found = Vec::new();
    state.visit_records(&keys, &mut |record| found.push(record.is_some())).unwrap();
    assert_eq!(found, [true, false, true]);
    state.flush().unwrap();
    let mut deletion = StateBatch::default();
    deletion.delete(Table::Key, b"a".to_vec());
    state.write(&deletion).unwrap();
    assert_eq!(scanned(&state, "", None), ["b=2", "c=3"]);
    assert!(state.size().unwrap() > 0);
}

#[test]
fn view_is_isolated_from_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    state.write(&batch(&[("a", "1"), ("b", "2")])).unwrap();
    state.with_view(&mut |view| {
        let mut deletion = StateBatch::default();
        deletion.delete(Table::Key, b"a".to_vec());
        state.write(&deletion).unwrap();
        state.write(&batch(&[("b", "3")])).unwrap();
        state.compact_files();
        let found = ["a", "b"].map(|key| view.get(Table::Key, key.as_bytes()).unwrap());
        assert_eq!(found, [Some("1".into()), Some("2".into())]);
    });
    assert_eq!(scanned(&state, "", None), ["b=3"]);
}

#[test]
fn rows_that_a_view_kept_are_freed_by_the_next_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    let mut deletion = StateBatch::default();
    for key in (0..4_000).map(|n: u32| n.to_string()) {
        state.write(&batch(&[(&key, &"v".repeat(500))])).unwrap();
        deletion.delete(Table::Key, key.into_bytes());
    }
    state.with_view(&mut |_| {
        state.write(&deletion).unwrap();
        state.compact_files();
    });
    let kept = state.size().unwrap();
    state.compact_files();
    assert!(state.size().unwrap() < kept / 2, "{kept}");
}

#[test]
fn files_are_compressed() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    for key in 0..100 {
        state.write(&batch(&[(&key.to_string(), &r#"{"readOnly":true},"#.repeat(100))])).unwrap();
    }
    state.flush().unwrap();
    assert!(state.size().unwrap() < 60_000, "{:?} of 180,000 bytes", state.size());
}

#[test]
fn the_uncompressed_size_of_a_table_outlasts_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    let mut batch = StateBatch::default();
    batch.put(Table::Cluster, b"part".to_vec(), vec![7; 500_000]);
    state.write(&batch).unwrap();
    assert!(state.uncompressed_bytes(Table::Cluster).unwrap() >= 500_000);
    state.flush().unwrap();
    assert!(state.size().unwrap() < 50_000);
    assert!((500_000..600_000).contains(&state.uncompressed_bytes(Table::Cluster).unwrap()));
}

#[test]
fn a_small_state_needs_little_work_space() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    state.write(&batch(&[("a", &"v".repeat(1_000))])).unwrap();
    let before = state.work_space().unwrap();
    assert!((1_000..1_100).contains(&before.flush) && before.jobs == before.flush, "{before:?}");
    state.flush().unwrap();
    let after = state.work_space().unwrap();
    assert_eq!((after.flush, after.jobs, state.unfinished_bytes()), (0, state.size().unwrap(), 0));
}

#[test]
fn what_rocksdb_has_flushed_by_itself_needs_no_room_for_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    state.write(&batch(&[("a", &"v".repeat(3_000_000))])).unwrap();
    assert!(state.work_space().unwrap().flush >= 3_000_000);
    // This flushes first.
    state.compact_files();
    let after = state.work_space().unwrap();
    assert!(after.flush < 100_000, "{after:?}");
}

#[test]
fn flushed_files_pile_up_without_a_stall_while_compactions_are_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    state.allow_compactions(false);
    assert_eq!(state.compactions(), Compactions::Stopped);
    // With compactions, RocksDB stops writes at 36 files.
    for _ in 0..40 {
        let value: Vec<u8> =
            (0..10_000).flat_map(|_| kijabi_common::rng::positive_i64().to_be_bytes()).collect();
        let mut batch = StateBatch::default();
        batch.put(Table::Meta, b"a".to_vec(), Bytes::from(value));
        state.write(&batch).unwrap();
        state.flush().unwrap();
    }
    assert_eq!(state.level_0_bytes().unwrap(), 3 << 20);
    state.allow_compactions(true);
    state.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
    assert_eq!((state.level_0_bytes().unwrap(), state.compactions()), (0, Compactions::Running));
}

#[test]
fn a_long_scan_lets_go_of_replaced_files() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    for key in 0..100 {
        state.write(&batch(&[(&format!("{key:02}"), &"v".repeat(1_000))])).unwrap();
    }
    state.flush().unwrap();
    let files = state.db.live_files().unwrap();
    let first = dir.path().join(files[0].name.trim_start_matches('/'));
    let mut seen = Vec::new();
    let mut visit = |key: &[u8], _: &[u8]| {
        if seen.is_empty() {
            state.write(&batch(&[("50", "later")])).unwrap();
            state.compact_files();
        }
        seen.push((key.to_vec(), first.exists()));
        ControlFlow::Continue(())
    };
    state.view().scan(Table::Key, b"", None, &mut visit).unwrap();
    assert!(
        seen.iter().map(|it| it.0.clone()).eq((0..100).map(|n| format!("{n:02}").into_bytes()))
    );
    assert!(seen[0].1 && !seen[99].1);
}

#[test]
fn checkpoint_is_isolated_from_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(&dir.path().join("state")).unwrap();
    state.write(&batch(&[("a", "1")])).unwrap();
    let to = dir.path().join("checkpoint");
    state.checkpoint(&to).unwrap();
    state.write(&batch(&[("a", "2")])).unwrap();
    let then = State::open(&to).unwrap();
    assert_eq!(scanned(&then, "", None), ["a=1"]);
    assert_eq!(scanned(&state, "", None), ["a=2"]);
}

#[test]
fn state_reopens_after_its_last_reference_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let state = Arc::new(State::open(dir.path()).unwrap());
    assert!(!Arc::clone(&state).close(Duration::ZERO), "another owner has it");
    let other = Arc::clone(&state);
    std::thread::scope(|scope| {
        scope.spawn(move || drop(other));
        assert!(state.close(Duration::from_secs(60)));
        State::open(dir.path()).unwrap();
    });
}

/// Without the check of the MANIFEST, RocksDB loops forever on some of these flips.
#[test]
fn manifest_bit_flips_open_or_are_reported_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::open(dir.path()).unwrap();
    state.write(&batch(&[("a", "1")])).unwrap();
    state.flush().unwrap();
    drop(state);
    let name = std::fs::read_to_string(dir.path().join("CURRENT")).unwrap();
    let path = dir.path().join(name.trim_end());
    let intact = std::fs::read(&path).unwrap();
    let mut damaged = 0;
    // Bit 2 turns a full record's type into the recyclable one.
    for (at, bit) in (0..intact.len()).flat_map(|at| [(at, 4), (at, 1 << (at % 8))]) {
        let mut flipped = intact.clone();
        flipped[at] ^= bit;
        std::fs::write(&path, flipped).unwrap();
        if let Err(error) = State::open_read_only(dir.path()) {
            assert!(error.is_damage(), "byte {at}: {error}");
            damaged += 1;
        }
    }
    assert!(damaged > intact.len(), "{damaged} of {}", 2 * intact.len());
}
