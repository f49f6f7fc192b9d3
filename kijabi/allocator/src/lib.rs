//! The process's allocator, and how idle threads give memory back.
//!
//! mimalloc keeps a page for the thread that took it. What other threads free in it is found when
//! that thread next needs room, so after a burst idle threads hold pages in which nothing is used.
//! No option of mimalloc's changes that: its own regular look counts allocations, not time.

use std::cell::Cell;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
pub use mimalloc::MiMalloc;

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
