//! The simulated operating system, shared by the simulations of the store and of the control plane.
//!
//! Linking this library replaces functions of the C library in the whole program.

mod intercept;
pub mod kernel;
pub mod process;
pub mod runner;
pub mod verdict;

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
