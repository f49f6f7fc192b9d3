//! Counts the bytes that are allocated and not yet freed.
//!
//! A thread adds to the shared total only in batches, and when it ends. Nothing here may allocate,
//! which rules out a thread-local with a destructor.

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};

/// By how much a thread's share of the total may be off.
const BATCH_BYTES_MAX: usize = 16 << 10;

static TOTAL: AtomicIsize = AtomicIsize::new(0);

struct Batch {
    bytes: Cell<isize>,
    /// 0 unless the thread's end will flush it.
    limit: Cell<usize>,
    is_new: Cell<bool>,
}

thread_local! {
    static BATCH: Batch =
        const { Batch { bytes: Cell::new(0), limit: Cell::new(0), is_new: Cell::new(true) } };
}

/// The bytes that Rust code has allocated and not freed, to within 16 KiB for each thread. RocksDB
/// allocates from the C library, and is not included.
pub fn live_bytes() -> u64 {
    TOTAL.load(Relaxed).max(0) as u64
}

#[inline]
pub(crate) fn add(bytes: isize) {
    BATCH.with(|batch| {
        let sum = batch.bytes.get().wrapping_add(bytes);
        batch.bytes.set(sum);
        if sum.unsigned_abs() > batch.limit.get() {
            flush(batch);
        }
    });
}

#[cold]
fn flush(batch: &Batch) {
    TOTAL.fetch_add(batch.bytes.take(), Relaxed);
    if batch.is_new.take() && flush_at_end() {
        batch.limit.set(BATCH_BYTES_MAX);
    }
}

/// Returns whether the calling thread's end will flush its batch.
#[allow(unsafe_code, reason = "the C library writes one key, and never reads through the value")]
fn flush_at_end() -> bool {
    unsafe extern "C" {
        fn pthread_key_create(key: *mut c_uint, at_end: extern "C" fn(*mut c_void)) -> c_int;
        fn pthread_setspecific(key: c_uint, value: *const c_void) -> c_int;
    }
    extern "C" fn at_end(_: *mut c_void) {
        BATCH.with(|batch| {
            batch.limit.set(0);
            flush(batch);
        });
    }
    static KEY: OnceLock<Option<c_uint>> = OnceLock::new();
    let key = KEY.get_or_init(|| {
        let mut key = 0;
        (unsafe { pthread_key_create(&raw mut key, at_end) } == 0).then_some(key)
    });
    key.is_some_and(|key| unsafe { pthread_setspecific(key, std::ptr::dangling()) } == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_end_leave_nothing_uncounted() {
        // Other tests allocate meanwhile, but less than this.
        const MARGIN: u64 = 2 << 20;
        const THREADS: u64 = 1_000;
        let each = BATCH_BYTES_MAX / 2;
        for _ in 0..THREADS {
            std::thread::spawn(move || (0..each).for_each(|_| add(1))).join().unwrap();
        }
        assert!(live_bytes().abs_diff(THREADS * each as u64) < MARGIN, "{}", live_bytes());
    }
}
