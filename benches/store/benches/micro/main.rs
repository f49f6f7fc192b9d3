//! Criterion benchmarks of the store's parts. `make microbench` measures; `make test-all` runs each
//! once.
//!
//! A request costs far more than the sum of these; `kijabi bench` measures that.

mod disk;
mod events;
mod mvcc;

use criterion::Criterion;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    mvcc::all(&mut criterion);
    events::all(&mut criterion);
    disk::all(&mut criterion);
    criterion.final_summary();
}
