//! The rule BOUND: what a member uses must not grow with the faults that it has been through.
//!
//! The bounds are for the simulation's light traffic, and far below the product's own limits.

use std::path::Path;
use std::sync::atomic::Ordering;

use crate::kernel::with;
use crate::verdict::fail;

/// A segment of the log: so small that a run fills and removes several.
pub const SEGMENT_BYTES: u64 = 16 << 10;

const HEAP_BYTES_MAX: usize = 16 << 20;
const THREADS_MAX: usize = 64;
const SOCKETS_MAX: usize = 400;
/// The current state, and those that are being received, installed or verified.
const STATES_MAX: usize = 5;
/// Two stay after a repair, and one more is made by the next.
const DAMAGED_COPIES_MAX: usize = 3;
/// An entry in the log, with the records around it.
const ENTRY_BYTES: u64 = 400;
/// Entries that a leader keeps for the receiver of a snapshot.
const HELD_ENTRIES: u64 = 400;

fn check(machine: usize, what: &str, used: usize, most: usize) {
    tracing::debug!(machine, what, used, most);
    if used > most {
        fail("BOUND", &format!("member {machine} has {used} {what}, more than {most}"));
    }
}

pub fn check_process(id: usize) {
    let (machine, heap, threads, sockets) = with(|kernel| {
        let process = &kernel.processes[id];
        let heap = process.heap.load(Ordering::Relaxed).max(0) as usize;
        (process.machine, heap, kernel.count_threads(id), kernel.open_sockets(id).len())
    });
    check(machine, "bytes of heap", heap, HEAP_BYTES_MAX);
    check(machine, "threads", threads, THREADS_MAX);
    check(machine, "sockets", sockets, SOCKETS_MAX);
}

pub fn check_disk(machine: usize, snapshot_count: Option<u64>) {
    let names = with(|kernel| kernel.machines[machine].disk.storage.list()).expect("its directory");
    let count = |parent: &str, directories: bool| {
        let below = names.iter().filter(|(path, _)| path.parent() == Some(Path::new(parent)));
        below.filter(|(_, inode)| inode.is_none() == directories).count()
    };
    check(machine, "states", count("data/member/snap", true), STATES_MAX);
    check(machine, "damaged copies", count("data", true) - 1, DAMAGED_COPIES_MAX);
    if let Some(entries) = snapshot_count {
        let most = (2 * entries + HELD_ENTRIES) * ENTRY_BYTES / SEGMENT_BYTES;
        check(machine, "log segments", count("data/member/wal", false), most as usize);
    }
}
