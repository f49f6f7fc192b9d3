//! Which API servers the cluster has: kept up to date while the machine runs, and over restarts.
//!
//! Owns: the list and its file. The cluster says it by the endpoints of the service `kubernetes`,
//! which the API servers keep. Must not know: which of them is in use.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_pki::write_private;

const FILE: &str = "api-servers.json";

/// The list of one machine.
#[derive(Clone, Debug)]
pub(crate) struct Servers {
    pub(crate) file: PathBuf,
    /// This machine's own server, which comes first.
    own: Option<SocketAddr>,
    /// Puts the others into an order that differs between machines.
    node_name: String,
}

impl Servers {
    pub(crate) fn new(data: &Path, own: Option<SocketAddr>, node_name: &str) -> Self {
        Self { file: data.join(FILE), own, node_name: node_name.to_owned() }
    }

    /// The servers known from the last run, or else `joined`, in the order of preference.
    pub(crate) fn known(&self, joined: &[SocketAddr]) -> Vec<SocketAddr> {
        let kept = std::fs::read(&self.file).ok();
        let kept: Option<Vec<SocketAddr>> =
            kept.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        self.in_order(kept.filter(|kept| !kept.is_empty()).unwrap_or_else(|| joined.to_vec()))
    }

    /// Knows this server alone from the next start on.
    pub(crate) fn forget_all_but(&self, server: SocketAddr) -> anyhow::Result<()> {
        let text = serde_json::to_vec(&[server]).context("an address is a text")?;
        Ok(write_private(&self.file, &text)?)
    }

    /// The own server first; the others as a hash says, so that workers spread over them.
    pub(crate) fn in_order(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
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

/// The addresses of a slice with their port.
pub(crate) fn addresses(slice: &EndpointSlice) -> Vec<SocketAddr> {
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
}
