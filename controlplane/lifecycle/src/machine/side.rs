//! Keeps a worker on its side of a split cluster: the other side lacks its pods, and would kill them.
//!
//! Both sides have the same CA, so they are told apart by revision. A recovery or a restore bumps
//! the revision to the time in microseconds.

use std::net::SocketAddr;
use std::path::Path;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::ListParams;

use super::address_state::AddressState;
use super::api;
use super::identity::NodeIdentity;

/// The caches of one store's API servers differ by less, and a recovery adds more.
const REVISION_LAG_MAX: i64 = 1_000_000;

fn is_older(revision: i64, than: i64) -> bool {
    than.saturating_sub(revision) > REVISION_LAG_MAX
}

/// Notes a revision that the worker has seen, if it shows a recovery.
pub fn raise(state: &mut AddressState, revision: i64) {
    if is_older(state.revision, revision) {
        (state.revision, state.copy) = (revision, None);
    }
}

/// The side of one worker.
pub struct Side<'a> {
    pub data: &'a Path,
    pub node_name: &'a str,
    pub ca_pem: &'a str,
}

impl Side<'_> {
    async fn revision(&self, server: SocketAddr) -> Option<i64> {
        let mut config = NodeIdentity::new(self.data).config(server).ok()?;
        config.tls_server_name = Some(api::API_NAME.to_owned());
        let nodes = Api::<Node>::all(api::plain_client(&config).ok()?);
        let own = ListParams::default().fields(&format!("metadata.name={}", self.node_name));
        let listed =
            tokio::time::timeout(api::VERIFY_TIMEOUT, nodes.list(&own)).await.ok()?.ok()?;
        listed.metadata.resource_version?.parse().ok()
    }

    /// Whether a server is on the other side; `None` unless it is ready and tells its revision.
    pub async fn is_other(&self, server: SocketAddr) -> Option<bool> {
        api::first_ready([server], self.ca_pem).await?;
        let (revision, state) = (self.revision(server).await?, AddressState::load(self.data));
        // By its revision, too, because a load balancer may lead there.
        let is_copy =
            state.copy.is_some_and(|copy| !is_older(revision, copy) && !is_older(copy, revision));
        Some(is_copy || is_older(revision, state.revision))
    }

    /// The first of these servers that is ready and not on the other side.
    pub async fn first_ready(&self, servers: Vec<SocketAddr>) -> Option<SocketAddr> {
        let ask = |server| async move { (!self.is_other(server).await?).then_some(server) };
        let answers: FuturesUnordered<_> = servers.into_iter().map(ask).collect();
        answers.filter_map(std::future::ready).next().await
    }

    /// Records the revision of the server in use, and of any newer store on an absent master.
    /// Returns whether the former went backwards, or `None` if it does not answer.
    pub async fn note(&self, used: SocketAddr) -> Option<bool> {
        let AddressState { unlisted_servers: mut absent, masters, .. } =
            AddressState::load(self.data);
        absent.retain(|it| *it != used && masters.contains_key(&it.ip()));
        let newest = join_all(absent.iter().map(|it| self.revision(*it))).await.into_iter().max();
        // Asked last: a store counts as a copy only if this one has worked after its start.
        let (own, mut state) = (self.revision(used).await?, AddressState::edit(self.data));
        let has_gone_back = is_older(own, state.revision);
        if has_gone_back {
            state.revision = own;
        }
        raise(&mut state, own);
        state.copy = newest.flatten().filter(|it| is_older(own, *it)).or(state.copy);
        if let Err(error) = state.save() {
            tracing::debug!("cannot record the cluster's revision: {error:#}");
        }
        Some(has_gone_back)
    }

    /// Whether a master of its cluster runs no listed API server.
    pub fn misses_a_master(&self) -> bool {
        let state = AddressState::load(self.data);
        state.unlisted_servers.iter().any(|it| state.masters.contains_key(&it.ip()))
    }
}
