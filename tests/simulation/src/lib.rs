//! The simulated operating system, shared by the simulations of the store and of the control plane.
//!
//! Linking this library replaces functions of the C library in the whole program.

mod intercept;
pub mod kernel;
pub mod process;
pub mod runner;
pub mod verdict;

use std::time::Duration;

use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

pub use crate::intercept::space::trap_space_calls;

/// Moves the calling thread into a simulation with so many machines besides its own.
pub fn boot(seed: u64, machines: usize) {
    // Threads are switched fastest on one core, and a member counts the cores that it has.
    let mut core = CpuSet::new();
    core.set(sched_getcpu());
    sched_setaffinity(None, &core).expect("the core that it runs on");
    intercept::tune_process();
    verdict::fail_on_panic();
    kernel::boot(seed, machines);
}

/// Now and then parking_lot hands a lock straight to a waiter, by a timer that the lock's address
/// selects, and addresses differ between runs. The timers are set when its table grows. This makes
/// it large enough for all threads now, by the clients' clock, which no member's ever reaches.
pub fn disable_fair_unlocking() {
    const THREADS: usize = 100;
    let park = || {
        parking_lot::Condvar::new()
            .wait_for(&mut parking_lot::Mutex::new(()).lock(), Duration::from_millis(10))
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| _ = scope.spawn(park)));
}
