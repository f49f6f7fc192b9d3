//! Tracks the live API servers by leased keys under `/registry/masterleases/`.
//!
//! The format is that of kube-apiserver's lease endpoint reconciler, so both can share a store.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kijabi_common::ip::OfFamily as _;
use serde_json::json;

use crate::backend::storage::{Cas, Client, Key, KeyRange, Pages, Revision, StoreError};

const PREFIX: &str = "masterleases";
/// How long a key outlives its last renewal (kube-apiserver's).
const TTL_SECONDS: i64 = 15;

#[derive(Debug)]
pub(super) struct MasterLeases {
    client: Client,
    address: IpAddr,
    /// The last write of our own key that we know of.
    written: Revision,
}

impl MasterLeases {
    pub(super) fn new(client: Client, address: IpAddr) -> Self {
        Self { client, address, written: Revision::default() }
    }

    /// Renews this server's key and returns the live addresses.
    pub(super) async fn renew(&mut self) -> Result<BTreeSet<IpAddr>, StoreError> {
        let lease = self.client.grant_lease(TTL_SECONDS).await?;
        let value = json!({
            "kind": "Endpoints",
            "apiVersion": "v1",
            "metadata": {},
            "subsets": [{"addresses": [{"ip": self.address.to_string()}]}],
        });
        let (key, value) = (self.key()?, value.to_string().into_bytes());
        loop {
            let write = self.client.replace(&key, self.written, value.clone(), lease);
            match write.await? {
                Cas::Done(revision) => {
                    self.written = revision;
                    return self.alive().await;
                }
                // Expired, or written by an earlier run.
                Cas::Changed(there) => {
                    self.written = there.map_or(Revision(0), |there| there.revision);
                }
            }
        }
    }

    /// Deletes this server's key and returns the remaining addresses.
    pub(super) async fn leave(&mut self) -> Result<BTreeSet<IpAddr>, StoreError> {
        // If it changed, another server has the same address.
        self.client.delete(&self.key()?, self.written).await?;
        self.alive().await
    }

    fn key(&self) -> Result<Key, StoreError> {
        Key::object(PREFIX, "", &self.address.to_string())
    }

    async fn alive(&self) -> Result<BTreeSet<IpAddr>, StoreError> {
        let range = KeyRange::resource(PREFIX, "")?;
        let mut pages = Pages::new(&self.client, &range);
        let mut alive = BTreeSet::new();
        while let Some(page) = pages.next().await? {
            for record in page.records {
                let object = record.object()?;
                let addresses = &object["subsets"][0]["addresses"];
                // A server with two families has one address of each.
                let addresses = addresses.as_array().into_iter().flatten();
                alive
                    .extend(addresses.filter_map(|one| one["ip"].as_str()?.parse::<IpAddr>().ok()));
            }
        }
        alive.retain(|it: &IpAddr| it.family() == self.address.family());
        Ok(alive)
    }
}

#[cfg(test)]
mod tests {
    use kijabi_harness::poll::eventually;

    use super::*;
    use crate::testing::{connect, start_etcd};

    #[tokio::test]
    #[ignore = "needs etcd"]
    async fn a_server_is_listed_until_it_leaves_or_falls_silent() {
        let etcd = start_etcd();
        let client = connect(&etcd.url);
        let address = |last| IpAddr::from([192, 0, 2, last]);
        let server = |last| MasterLeases::new(connect(&etcd.url), address(last));
        let (mut one, mut two) = (server(1), server(2));
        assert_eq!(one.renew().await.unwrap(), [address(1)].into());
        assert_eq!(two.renew().await.unwrap(), [address(1), address(2)].into());
        assert_eq!(two.leave().await.unwrap(), [address(1)].into());
        // A crashed server, whose lease expires.
        let lease = client.grant_lease(1).await.unwrap();
        let value = json!({"metadata": {}, "subsets": [{"addresses": [{"ip": "192.0.2.3"}]}]});
        let key = Key::object(PREFIX, "", "192.0.2.3").unwrap();
        client.create(&key, value.to_string().into_bytes(), lease).await.unwrap();
        assert_eq!(one.renew().await.unwrap(), [address(1), address(3)].into());
        eventually("it expires", async || !one.renew().await.unwrap().contains(&address(3))).await;
        // After a restart it finds its own key.
        assert_eq!(server(1).renew().await.unwrap(), [address(1)].into());
    }
}
