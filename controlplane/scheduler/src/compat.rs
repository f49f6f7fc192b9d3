//! Items that only callers of earlier releases use.

use kijabi_client::election::Pace;
use kijabi_common::tasks::Shutdown;

use crate::framework::{Plugin, Reason, Refusal};
use crate::{Error, Options, run_paced};

/// Runs the scheduler with client-go's leader election timing.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    run_paced(options, Pace::default(), shutdown).await
}

impl Refusal {
    #[doc(hidden)]
    pub fn final_(plugin: Plugin, reason: Reason) -> Self {
        Self::unresolvable(plugin, reason)
    }
}
