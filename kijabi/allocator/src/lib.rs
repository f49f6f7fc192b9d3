//! The process's allocator, and how idle threads give memory back.
//!
//! mimalloc keeps a page for the thread that took it. What other threads free in it is found when
//! that thread next needs room, so after a burst idle threads hold pages in which nothing is used.
//! No option of mimalloc's changes that: its own regular look counts allocations, not time.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
pub use mimalloc::MiMalloc;

/// mimalloc aligns a block to this, or to its size if that is less.
const NATURAL_ALIGNMENT: usize = 16;

/// mimalloc by its plain calls wherever they align enough. [`MiMalloc`] always asks for an alignment,
/// which is slower and rounds large blocks up.
#[derive(Debug)]
pub struct Allocator;

fn is_natural(alignment: usize, size: usize) -> bool {
    alignment <= NATURAL_ALIGNMENT && alignment <= size
}

#[allow(
    unsafe_code,
    reason = "each call passes its contract on to mimalloc, whose `free` takes any block"
)]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_natural(layout.align(), layout.size()) {
            unsafe { libmimalloc_sys::mi_malloc(layout.size()).cast() }
        } else {
            unsafe { MiMalloc.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if is_natural(layout.align(), size) {
            unsafe { libmimalloc_sys::mi_realloc(block.cast(), size).cast() }
        } else {
            unsafe { MiMalloc.realloc(block, layout, size) }
        }
    }
}

/// Time between two looks of a thread, at least.
const INTERVAL: Duration = Duration::from_secs(30);

thread_local! {
    static LAST: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Gives back the pages of this thread in which nothing is used, unless it did so a moment ago. For
/// threads that are about to wait.
pub fn give_back() {
    let now = clock::now();
    if LAST.get().is_some_and(|last| now - last < INTERVAL) {
        return;
    }
    LAST.set(Some(now));
    #[allow(unsafe_code, reason = "a C function that may be called at any time, by any thread")]
    unsafe {
        libmimalloc_sys::mi_collect(true);
    }
}

/// Makes a statically linked glibc look host names up in `/etc/hosts` and DNS only. It would load the
/// modules that `nsswitch.conf` names, and crash in those of another glibc. Call it before any lookup.
pub fn use_built_in_name_services() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    #[allow(unsafe_code, reason = "glibc only reads the two strings, which are static")]
    unsafe {
        use std::ffi::{c_char, c_int};

        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(unsafe_code, reason = "it calls the allocator")]
    fn blocks_are_aligned_as_asked() {
        for (size, shift) in (1..600).flat_map(|size| (0..8).map(move |shift| (size, shift))) {
            let layout = Layout::from_size_align(size, 1 << shift).unwrap();
            let blocks = [(); 3].map(|()| unsafe { Allocator.alloc(layout) });
            for block in blocks {
                assert_eq!(block.addr() % layout.align(), 0, "{layout:?}");
                let block = unsafe { Allocator.realloc(block, layout, size * 3) };
                assert_eq!(block.addr() % layout.align(), 0, "{layout:?}");
                let grown = Layout::from_size_align(size * 3, layout.align()).unwrap();
                unsafe { Allocator.dealloc(block, grown) };
            }
        }
    }
}
