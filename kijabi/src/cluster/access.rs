//! Endpoints and credentials of the store's members.

use std::path::Path;
use std::time::Duration;

use kijabi_pki::StorePki;
pub(crate) use kijabi_store::client::{initial_cluster, is_alive};
use kijabi_store_flags::StoreFlags;

use crate::machine::layout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The store's endpoints and client credentials.
#[derive(Clone, Debug)]
pub(crate) struct Access(pub(crate) StoreFlags);

impl std::ops::Deref for Access {
    type Target = StoreFlags;

    fn deref(&self) -> &StoreFlags {
        &self.0
    }
}

impl Access {
    /// These members, with the cluster's client certificate if there is a `pki`.
    pub(crate) fn new(endpoints: Vec<String>, pki: Option<&StorePki>) -> Self {
        let mut flags = StoreFlags::default();
        (flags.endpoints, flags.command_timeout) = (endpoints, Some(REQUEST_TIMEOUT));
        (flags.cacert, (flags.cert, flags.key)) =
            (pki.map(StorePki::ca), pki.map(StorePki::client).unzip());
        Self(flags)
    }

    /// Access to this machine's member, with certificates that the other members also accept.
    pub(crate) fn of_machine(data: &Path) -> Self {
        let pki = StorePki::at(&data.join(layout::PKI_DIR));
        let (cert, key) = pki.client();
        let has_all = [&pki.ca(), &cert, &key].iter().all(|path| path.exists());
        Self::new(vec![layout::store_socket(data)], has_all.then_some(&pki))
    }

    /// The same credentials for other endpoints.
    pub(crate) fn at(&self, endpoints: Vec<String>) -> Self {
        let mut flags = self.0.clone();
        flags.endpoints = endpoints;
        Self(flags)
    }
}
