//! Entry points that are kept for callers of earlier releases.

use kijabi_common::tasks::Shutdown;

use crate::{Error, Options, run_in_domain};

/// Serves Ingresses until `shutdown`, in a cluster whose DNS domain is not known.
#[doc(hidden)]
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    run_in_domain(options, None, shutdown).await
}
