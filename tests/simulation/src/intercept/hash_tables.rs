//! Small hash tables of C++ keep one bucket, so their order is that of insertion.
//!
//! RocksDB flushes column families in the order of a table whose keys are addresses, and addresses
//! differ between runs. These are the two functions by which libstdc++ sizes a table.

use libc::c_void;

const SMALL_MAX: usize = 16;

#[repr(C)]
struct Rehash {
    is_needed: bool,
    buckets: usize,
}

intercept! {
    fn _ZNKSt8__detail20_Prime_rehash_policy11_M_next_bktEm(_policy: *const c_void, least: usize) -> usize {
        (least <= SMALL_MAX).then_some(1)
    }

    fn _ZNKSt8__detail20_Prime_rehash_policy14_M_need_rehashEmmm(_policy: *const c_void, _buckets: usize, elements: usize, more: usize) -> Rehash {
        (elements + more <= SMALL_MAX).then_some(Rehash { is_needed: false, buckets: 0 })
    }
}
