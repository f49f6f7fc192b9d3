//! The client of a standby's source.

use std::time::Duration;

use kijabi_server::config::StandbySource;
use kijabi_store_client::{Client, StoreFlags};

/// The shortest of the client's timeouts.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn client(flags: &StandbySource) -> Client {
    let given = |text: &String| Some(text.clone()).filter(|it| !it.is_empty());
    Client::new(StoreFlags {
        endpoints: flags.endpoints.clone(),
        cacert: flags.cacert.clone(),
        cert: flags.cert.clone(),
        key: flags.key.clone(),
        user: given(&flags.user),
        password: given(&flags.password),
        dial_timeout: Some(DIAL_TIMEOUT),
        ..StoreFlags::default()
    })
}
