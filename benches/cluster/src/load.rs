//! Runs a single load: connect, prepare, warm up, measure, report.

pub use self::args::{Bench, Common, Workload};
pub use self::report::Report;
pub use crate::compat::{measure, run_load as run};

/// The flags of the single loads.
pub mod args {
    pub use kijabi_store_bench::load::args::{
        BehindArgs, Common, KubernetesArgs, MixedArgs, RangeArgs, ReadKind, WatchArgs,
    };

    pub use crate::compat::{Bench, Workload};
}

/// The result of a single load.
pub mod report {
    pub use kijabi_store_bench::load::report::{Chore, Extra, Percentiles, Report, Usage};
}
