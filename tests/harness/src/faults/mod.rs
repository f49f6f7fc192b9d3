//! The fault schedules of [`kijabi_faults`], carried out on real processes.
//!
//! A seed fixes the faults and what clients ask for, not how the processes interleave, so a failing
//! seed may have to be run more than once. `tests/README.md` lists faults and rules.

mod cluster;
mod host;
mod members;
mod proxy;
mod run;

pub use cluster::{Cluster, Program as ClusterProgram};
pub use run::{Plan, run, run_schedule};
