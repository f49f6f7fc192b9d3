//! Keeps the balancer's list of API servers in line with the Service `kubernetes`.

use std::net::SocketAddr;

use futures::StreamExt as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_common::tasks::Shutdown;
use kijabi_pki::write_private;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client};

use super::balancer::Balancer;
use crate::machine::servers::{Servers, addresses};

impl Servers {
    /// Tells the balancer of every change until the shutdown.
    pub(crate) async fn follow(self, client: Client, balancer: Balancer, shutdown: Shutdown) {
        let slices: Api<EndpointSlice> = Api::namespaced(client, "default");
        // Its waits after an outage are short: the one server that is known may soon be replaced.
        let only = Config::default().fields("metadata.name=kubernetes");
        let mut changes = kijabi_client::watch::events("api-servers", slices, only);
        // After a restore the slice can name only dead servers. So the one in use stays in the file,
        // for the next start, until a listed one has taken its place.
        let (mut listed, mut unlisted) = (Vec::new(), None::<SocketAddr>);
        loop {
            let change = tokio::select! {
                () = shutdown.wait() => return,
                change = changes.next() => change,
                () = balancer.uses_one_of(self.in_order(listed.clone())), if unlisted.is_some() => {
                    unlisted = None;
                    self.take(&listed, &balancer);
                    continue;
                }
            };
            match change {
                Some(Event::InitApply(Ok(slice)) | Event::Apply(Ok(slice)))
                    if !addresses(&slice).is_empty() =>
                {
                    listed = addresses(&slice);
                    let known = self.in_order(listed.clone());
                    unlisted = balancer.in_use().filter(|used| !known.contains(used));
                    self.save(&[&listed[..], unlisted.as_slice()].concat());
                    balancer.set_servers(known);
                }
                // A cluster always has API servers: one of them is answering.
                Some(_) => {}
                None => return,
            }
        }
    }

    /// Uses these servers from now on.
    pub(super) fn take(&self, found: &[SocketAddr], balancer: &Balancer) {
        if found.is_empty() {
            return;
        }
        self.save(found);
        balancer.set_servers(self.in_order(found.to_vec()));
    }

    fn save(&self, found: &[SocketAddr]) {
        let text = serde_json::to_vec(found).expect("addresses are texts");
        if let Err(error) = write_private(&self.file, &text) {
            tracing::warn!(%error, "cannot save the API servers' addresses");
        }
    }
}
