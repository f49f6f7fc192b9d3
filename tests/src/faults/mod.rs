//! Members under load and faults, drawn from a seed; what clients saw is then checked.
//!
//! [`schedule`] and [`oracle`] know nothing of processes; the other modules carry a schedule out on
//! real ones. A seed fixes the faults and what clients ask for, not how the processes interleave, so
//! a failing seed may have to be run more than once. `docs/reliability.md` lists faults and rules.

mod cluster;
mod holder;
mod host;
mod nemesis;
mod operator;
pub mod oracle;
mod probe;
mod proxy;
mod record;
mod run;
pub mod schedule;
mod traffic;
mod watcher;

pub use cluster::{Cluster, Program as ClusterProgram};
pub use run::{Outcome, Plan, Report, Setup, run, run_schedule};

/// A number that is made from the seed, for one purpose.
fn generator(seed: u64, purpose: u64) -> rand::rngs::StdRng {
    use rand::SeedableRng as _;
    rand::rngs::StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ purpose)
}
