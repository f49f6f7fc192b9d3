//! The process's allocator, and how idle threads give memory back.
//!
//! mimalloc keeps a page for the thread that took it. What other threads free in it is found when
//! that thread next needs room, so after a burst idle threads hold pages in which nothing is used.
//! No option of mimalloc's changes that: its own regular look counts allocations, not time.

mod recent;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
pub use mimalloc::MiMalloc;

use self::recent::Class;

/// mimalloc aligns a block of at least this size to it.
const NATURAL_ALIGNMENT: usize = 16;

/// mimalloc behind each thread's recently freed blocks, and the C library for large blocks.
#[derive(Debug)]
pub struct Allocator;

/// Declared here, so that its entry points are optimised for speed while the program's own crate is not.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Where a block comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Recent(Class),
    /// mimalloc would keep pages for each of many sizes and each thread, although most large blocks
    /// are buffers that last a moment. The C library joins them when they are freed.
    System,
    Aligned,
}

impl Source {
    #[inline]
    fn of(size: usize, alignment: usize) -> Self {
        if alignment > NATURAL_ALIGNMENT {
            Self::Aligned
        } else if size <= recent::BLOCK_BYTES_MAX {
            Self::Recent(Class::of(size))
        } else {
            Self::System
        }
    }
}

#[allow(unsafe_code, reason = "a block's layout tells where it came from")]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match Source::of(layout.size(), layout.align()) {
            Source::Recent(class) => recent::take(class),
            Source::System => unsafe { System.alloc(layout) },
            Source::Aligned => unsafe { MiMalloc.alloc(layout) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match Source::of(layout.size(), layout.align()) {
            Source::Recent(class) => {
                let block = recent::take(class);
                if !block.is_null() {
                    unsafe { block.write_bytes(0, layout.size()) };
                }
                block
            }
            Source::System => unsafe { System.alloc_zeroed(layout) },
            Source::Aligned => unsafe { MiMalloc.alloc_zeroed(layout) },
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match Source::of(layout.size(), layout.align()) {
            Source::Recent(class) => unsafe { recent::put(block, class) },
            Source::System => unsafe { System.dealloc(block, layout) },
            Source::Aligned => unsafe { MiMalloc.dealloc(block, layout) },
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (Source::of(layout.size(), layout.align()), Source::of(size, layout.align())) {
            (Source::System, Source::System) => unsafe { System.realloc(block, layout, size) },
            (Source::Aligned, _) => unsafe { MiMalloc.realloc(block, layout, size) },
            (from, to) if from == to => block,
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

/// Lets this thread keep the blocks that it has freed last. It must call [`stop_keeping`] before it ends.
pub fn keep_recent() {
    if !recent::is_on() {
        recent::reset(true);
    }
}

/// Frees the blocks that this thread has kept, and keeps no more.
pub fn stop_keeping() {
    recent::reset(false);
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
    recent::reset(recent::is_on());
    #[allow(unsafe_code, reason = "a C function that may be called at any time, by any thread")]
    unsafe {
        libmimalloc_sys::mi_collect(true);
    }
    #[cfg(target_env = "gnu")]
    trim_arenas(now);
}

/// The same for glibc, whose arenas all threads share.
#[cfg(target_env = "gnu")]
#[allow(unsafe_code, reason = "a C function that only takes a number")]
fn trim_arenas(now: Instant) {
    unsafe extern "C" {
        safe fn malloc_trim(keep: usize) -> std::ffi::c_int;
    }
    static TRIMMED: std::sync::Mutex<Option<Instant>> = std::sync::Mutex::new(None);
    if let Ok(mut last) = TRIMMED.try_lock()
        && last.is_none_or(|last| now - last >= INTERVAL)
    {
        *last = Some(now);
        malloc_trim(0);
    }
}

/// Gives glibc one arena for each core instead of eight, unless `MALLOC_ARENA_MAX` says otherwise: each
/// keeps what was freed in it. Call it before a second thread starts.
pub fn use_few_arenas() {
    #[cfg(target_env = "gnu")]
    #[allow(unsafe_code, reason = "a C function that only takes numbers")]
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        use std::ffi::c_int;

        const M_ARENA_MAX: c_int = -8;
        unsafe extern "C" {
            safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        mallopt(M_ARENA_MAX, c_int::try_from(cores).unwrap_or(c_int::MAX));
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
    fn a_block_keeps_its_bytes_at_every_size_and_a_reused_one_is_zeroed() {
        keep_recent();
        let layout = |size| Layout::from_size_align(size, 1).unwrap();
        let sizes = [1, 16, 17, 129, 160, 5_000, 8_192, 8_193, 300_000];
        for (from, to) in sizes.into_iter().flat_map(|from| sizes.map(|to| (from, to))) {
            unsafe {
                let block = Allocator.alloc_zeroed(layout(from));
                assert!(std::slice::from_raw_parts(block, from).iter().all(|byte| *byte == 0));
                block.write_bytes(7, from);
                let block = Allocator.realloc(block, layout(from), to);
                let is_small = libmimalloc_sys::mi_is_in_heap_region(block.cast());
                assert_eq!(is_small, to <= recent::BLOCK_BYTES_MAX);
                assert!(!is_small || libmimalloc_sys::mi_usable_size(block.cast()) >= to);
                let kept = std::slice::from_raw_parts(block, from.min(to));
                assert!(kept.iter().all(|byte| *byte == 7), "{from} to {to}");
                Allocator.dealloc(block, layout(to));
            }
        }
        stop_keeping();
    }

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
