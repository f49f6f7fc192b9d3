//! The list of API servers, taken from the endpoints of the `kubernetes` Service and persisted
//! across restarts.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use futures::StreamExt as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_network::Backend;
use kijabi_pki::write_private;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client};

use super::address_state::AddressState;
use super::api::VERIFY_TIMEOUT;
use super::identity::NodeIdentity;
use super::nat::{self, Lists};
use super::settings::{Cluster, Settings};

const FILE: &str = "api-servers.json";
/// Servers that a worker remembers after they have left the list.
const UNLISTED_MAX: usize = 16;

/// The list of one machine.
#[derive(Clone, Debug)]
pub struct Servers {
    data: PathBuf,
    /// This machine's own server, which comes first.
    own: Option<SocketAddr>,
    /// Seeds the order of the other servers, so that it differs between machines.
    node_name: String,
}

impl Servers {
    pub fn new(data: &Path, own: Option<SocketAddr>, node_name: &str) -> Self {
        Self { data: data.to_owned(), own, node_name: node_name.to_owned() }
    }

    /// The servers known from the last run, or else `joined`, in the order of preference.
    pub fn known(&self, joined: &[SocketAddr]) -> Vec<SocketAddr> {
        let kept = std::fs::read(self.data.join(FILE)).ok();
        let kept: Option<Vec<SocketAddr>> =
            kept.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        self.in_order(kept.filter(|kept| !kept.is_empty()).unwrap_or_else(|| joined.to_vec()))
    }

    /// Watches the list, translated to addresses that this machine can reach.
    pub fn lists(&self, client: Client) -> Lists {
        let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
        // The backoff is short, because the only known server may soon be replaced.
        let only = Config::default().fields("metadata.name=kubernetes");
        let lists = kijabi_client::watch::events("api-servers", slices, only).filter_map(
            |event| async move {
                let (Event::InitApply(Ok(slice)) | Event::Apply(Ok(slice))) = event else {
                    return None;
                };
                // An empty list cannot be right: an API server sent it.
                Some(addresses(&slice)).filter(|it| !it.is_empty())
            },
        );
        match (Settings::load(&self.data), NodeIdentity::new(&self.data).ca_pem()) {
            (Ok(Some(it)), Ok(ca_pem))
                if self.own.is_none() && it.network.backend == Backend::Wireguard =>
            {
                nat::translated(
                    lists.boxed(),
                    client,
                    it.node_name,
                    ca_pem,
                    self.known(&it.api_servers),
                )
            }
            _ => lists.boxed(),
        }
    }

    /// Where else a worker may find an API server: the list has only those that ran last.
    pub async fn fallbacks(&self, settings: &Settings) -> Vec<SocketAddr> {
        let known = self.known(&settings.api_servers);
        let AddressState { unlisted_servers: mut all, retired, .. } =
            AddressState::load(&self.data);
        all.extend(&settings.api_servers);
        all.retain(|server| !retired.contains(&server.ip()));
        if let Some(any) = known.first() {
            all.extend(shared(&settings.cluster, any.port()).await);
        }
        all.retain(|server| !known.contains(server));
        self.in_order(all)
    }

    /// Replaces the list. A worker remembers those that leave it; a control plane machine has the
    /// store's members for that.
    pub fn replace(&self, listed: &[SocketAddr]) -> anyhow::Result<()> {
        // Held to the end, because the list has several writers too.
        let mut state = AddressState::edit(&self.data);
        if self.own.is_none() {
            state.unlisted_servers.splice(..0, self.known(&[]));
            state.unlisted_servers.retain(|server| !listed.contains(server));
            state.unlisted_servers.truncate(UNLISTED_MAX);
            state.save()?;
        }
        Ok(write_private(&self.data.join(FILE), &serde_json::to_vec(listed)?)?)
    }

    /// Makes this the only known server from the next start on.
    pub fn forget_all_but(&self, server: SocketAddr) -> anyhow::Result<()> {
        self.replace(&[server])?;
        let mut state = AddressState::edit(&self.data);
        state.unlisted_servers.clear();
        state.save()
    }

    /// The local server first, then the others in hash order, so that workers spread over them.
    pub fn in_order(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        servers.extend(self.own);
        servers.sort_unstable();
        servers.dedup();
        let weight = |server: &SocketAddr| {
            use std::hash::{Hash as _, Hasher as _};
            let mut hasher = std::hash::DefaultHasher::new();
            (&self.node_name, server).hash(&mut hasher);
            hasher.finish()
        };
        servers.sort_by_key(|server| (Some(*server) != self.own, weight(server)));
        servers
    }
}

/// The floating address with this port, and the addresses of the control plane endpoint.
pub async fn shared(cluster: &Cluster, port: u16) -> Vec<SocketAddr> {
    let mut all = Vec::from_iter(cluster.floating_address.map(|it| SocketAddr::new(it, port)));
    if let Some(endpoint) = &cluster.control_plane_endpoint {
        let resolved =
            tokio::time::timeout(VERIFY_TIMEOUT, tokio::net::lookup_host(endpoint)).await;
        all.extend(resolved.into_iter().flatten().flatten());
    }
    all
}

/// The addresses of a slice with their port.
pub fn addresses(slice: &EndpointSlice) -> Vec<SocketAddr> {
    let ports = slice.ports.iter().flatten();
    let Some(port) = ports.filter_map(|port| port.port).find_map(|port| u16::try_from(port).ok())
    else {
        return Vec::new();
    };
    let addresses = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    addresses
        .filter_map(|address| address.parse::<IpAddr>().ok())
        .map(|address| SocketAddr::new(address, port))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(last: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, last], 6443))
    }

    #[test]
    fn the_own_server_comes_first_and_workers_spread() {
        let folder = tempfile::tempdir().unwrap();
        let all = vec![at(1), at(2), at(3)];
        let own = Servers::new(folder.path(), Some(at(2)), "m2");
        assert_eq!(own.known(&all)[0], at(2));
        assert_eq!(own.known(&[at(1)]), [at(2), at(1)], "it counts though nobody named it yet");
        let firsts = (0..64).map(|n| {
            let name = format!("w{n}");
            Servers::new(folder.path(), None, &name).known(&all)[0]
        });
        let firsts: std::collections::BTreeSet<_> = firsts.collect();
        assert_eq!(firsts.len(), 3);
    }

    #[test]
    fn lists_that_are_replaced_at_once_are_all_saved() {
        let folder = tempfile::tempdir().unwrap();
        let servers = &Servers::new(folder.path(), None, "w");
        let start = &std::sync::Barrier::new(8);
        std::thread::scope(|scope| {
            for last in 0..8 {
                scope.spawn(move || {
                    start.wait();
                    servers.replace(&[at(last)]).unwrap();
                });
            }
        });
        let mut all = AddressState::load(folder.path()).unlisted_servers;
        all.extend(servers.known(&[]));
        all.sort_unstable();
        assert_eq!(all, (0..8).map(at).collect::<Vec<_>>());
    }
}
