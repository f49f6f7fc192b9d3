//! Functions of the C library, defined again so that simulated threads call the simulated kernel.
//!
//! The linker prefers these to the library's, for Rust's standard library, tokio and RocksDB alike.
//! Each is unsafe as its original is: the caller vouches for the pointers, which are only used as
//! its manual page says.
#![allow(unsafe_code, reason = "this is the boundary to C")]

/// Defines functions whose bodies return `None` to leave the call to the C library.
macro_rules! intercept {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            use std::sync::atomic::{AtomicPtr, Ordering};
            type Original = unsafe extern "C" fn($($type),*) -> $result;
            static ORIGINAL: AtomicPtr<libc::c_void> = AtomicPtr::new(std::ptr::null_mut());
            let simulate = || -> Option<$result> { $body };
            if let Some(result) = crate::kernel::is_simulated().then(simulate).flatten() {
                return result;
            }
            unsafe {
                if ORIGINAL.load(Ordering::Relaxed).is_null() {
                    let name = concat!(stringify!($name), "\0").as_ptr().cast();
                    ORIGINAL.store(libc::dlsym(libc::RTLD_NEXT, name), Ordering::Relaxed);
                }
                let original = ORIGINAL.load(Ordering::Relaxed);
                std::mem::transmute::<*mut libc::c_void, Original>(original)($($argument),*)
            }
        }
    )*};
}

mod files;
mod hash_tables;
mod memory;
mod sockets;
pub mod space;
mod threads;
mod time;

use crate::kernel::Outcome;

/// An outcome as C has it: -1 and `errno` for a failure.
fn returned<T: From<i8>>(outcome: Outcome<T>) -> Option<T> {
    Some(outcome.unwrap_or_else(|error| {
        // SAFETY: it points to the calling thread's `errno`.
        unsafe { *libc::__errno_location() = error };
        T::from(-1)
    }))
}

fn status(outcome: Outcome<()>) -> Option<libc::c_int> {
    returned(outcome.map(|()| 0))
}

/// Makes switches between threads cheap: one heap, and a woken thread waits until the waker sleeps.
pub fn tune_process() {
    // SAFETY: the parameters are plain numbers. A failure only costs time.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 32 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, i32::MAX);
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &libc::sched_param { sched_priority: 0 });
    }
}

/// Ends the process without its exit handlers, which would wait for threads that get no turn.
pub fn exit(code: i32) -> ! {
    // SAFETY: it has no precondition.
    unsafe { libc::_exit(code) }
}
