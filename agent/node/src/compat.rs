//! Entry points that are kept for released callers.

use kijabi_common::tasks::Shutdown;

use crate::server::AdminHandler;
use crate::{AddOns, Config, Error, run_with_add_ons};

#[doc(hidden)]
pub async fn run(config: Config, shutdown: Shutdown) -> Result<(), Error> {
    run_with_admin(config, None, shutdown).await
}

#[doc(hidden)]
pub async fn run_with_admin(
    config: Config,
    admin: Option<AdminHandler>,
    shutdown: Shutdown,
) -> Result<(), Error> {
    run_with_add_ons(config, AddOns::default(), admin, shutdown).await
}
