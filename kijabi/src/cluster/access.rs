//! Endpoints and credentials of the store's members.

use std::path::Path;
use std::time::Duration;

use kijabi_pki::StorePki;
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_flags::StoreFlags;

use super::store::Client;
use crate::machine::layout;

/// How long a member that is about to be removed has to show that it is alive.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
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

/// Formats `--initial-cluster`. `name` is for the added member, which has not published its own yet.
pub(crate) fn initial_cluster(name: &str, added: u64, members: &[pb::Member]) -> String {
    let pairs = members.iter().flat_map(|member| {
        let name = if member.id == added { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    pairs.collect::<Vec<_>>().join(",")
}

/// Whether the member answers on one of its client URLs.
pub(crate) async fn is_alive(access: &Access, member: &pb::Member) -> bool {
    let endpoints = member.client_ur_ls.clone();
    let asked = async {
        let client = Client::connect(&access.at(endpoints)).await?;
        client.member_id().await
    };
    let answer = tokio::time::timeout(ALIVE_TIMEOUT, asked).await;
    matches!(answer, Ok(Ok(id)) if id == member.id)
}
