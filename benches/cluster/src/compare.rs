//! The flags of `kijabi bench compare`, which runs the suite's section `sweeps`.

pub use kijabi_store_bench::compare::{Compare, Storage};

pub use crate::compat::run_compare as run;
