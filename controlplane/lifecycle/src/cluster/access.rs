//! Clients of the store's members, with the cluster's certificates.

use std::path::Path;
use std::time::Duration;

use kijabi_pki::StorePki;
use kijabi_store_client::{Client, Connection, Failures, StoreFlags};

use crate::machine::layout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of these members, with the cluster's client certificate if there is a `pki`.
pub fn client(endpoints: Vec<String>, pki: Option<&StorePki>) -> Client {
    let (cert, key) = pki.map(StorePki::client).unzip();
    Client::new(StoreFlags {
        endpoints,
        cacert: pki.map(StorePki::ca),
        cert,
        key,
        command_timeout: Some(REQUEST_TIMEOUT),
        ..StoreFlags::default()
    })
}

/// A client of this machine's member, with certificates that the other members also accept.
pub fn of_machine(data: &Path) -> Client {
    let pki = StorePki::at(&data.join(layout::PKI_DIR));
    let (cert, key) = pki.client();
    let has_all = [&pki.ca(), &cert, &key].iter().all(|path| path.exists());
    client(vec![layout::store_socket(data)], has_all.then_some(&pki))
}

/// Connects to this machine's member, whatever its state.
pub async fn own_member(data: &Path) -> Result<Connection, Failures> {
    of_machine(data).any().await
}
