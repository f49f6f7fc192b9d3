//! Entry points that are kept for released callers.

use kijabi_client::election::Pace;
use kijabi_common::tasks::Shutdown;

use crate::{Error, Options, Tuning, run_tuned};

#[doc(hidden)]
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    run_paced(options, Pace::default(), shutdown).await
}

#[doc(hidden)]
pub async fn run_paced(options: Options, pace: Pace, shutdown: Shutdown) -> Result<(), Error> {
    run_tuned(options, Tuning::default(), pace, shutdown).await
}
