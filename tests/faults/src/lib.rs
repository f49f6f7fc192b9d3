//! Runs a store under load and faults, and checks what its clients observed.
//!
//! The same schedules, clients and rules serve real processes and the simulation: each implements
//! [`Members`]. `tests/README.md` lists faults and rules.

pub mod client;
mod damage;
mod holder;
pub mod linear;
mod members;
mod nemesis;
mod operator;
pub mod oracle;
mod probe;
mod record;
mod run;
pub mod schedule;
mod traffic;
mod watcher;

pub use damage::damage;
pub use members::Members;
pub use run::{Outcome, Report, run};
pub use traffic::Load;

/// A random number generator derived from the seed and a purpose.
pub fn generator(seed: u64, purpose: u64) -> rand::rngs::StdRng {
    use rand::SeedableRng as _;
    rand::rngs::StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ purpose)
}
