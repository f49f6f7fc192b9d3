//! Checks Kubernetes' version skew policy. It applies to the Kubernetes version that each machine
//! implements, not to Kijabi's release.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use kijabi_common::release::parse;
use kube::config::AuthInfo;

/// How many minor versions a node may be behind the API servers.
const NODE_BEHIND_MAX: u32 = 3;
/// How many minor versions API servers of one cluster may be apart.
const SERVERS_APART_MAX: u32 = 1;
/// The retry interval for servers that did not answer.
const PAUSE: Duration = Duration::from_secs(10);

/// Checks that a machine of version `own` may work with an API server of version `server`.
pub fn check(own: &str, server: &str, is_control_plane: bool) -> anyhow::Result<()> {
    // Unparsable versions are not checked.
    let (Some((major, minor)), Some((other_major, other))) = (parse(own), parse(server)) else {
        return Ok(());
    };
    ensure!(major == other_major, "{own} and the cluster's {server} do not work together");
    if is_control_plane {
        ensure!(
            minor.abs_diff(other) <= SERVERS_APART_MAX,
            "this machine's API server is {own}, another one of the cluster is {server}: they \
             may be {SERVERS_APART_MAX} minor version apart"
        );
        return Ok(());
    }
    ensure!(
        minor <= other,
        "this node is {own}, the cluster's API server {server}: a node must not be newer; \
         upgrade the control plane first"
    );
    ensure!(
        other - minor <= NODE_BEHIND_MAX,
        "this node is {own}, the cluster's API server {server}: a node may be \
         {NODE_BEHIND_MAX} minor versions behind; upgrade this machine"
    );
    Ok(())
}

/// Checks each API server once, and warns of unsupported skew.
pub async fn warn_of_skew(servers: Vec<SocketAddr>, ca_pem: String, is_control_plane: bool) {
    let own = kijabi_model::version::GIT_VERSION;
    let mut left = servers;
    while !left.is_empty() {
        let mut silent = Vec::new();
        for server in left {
            let Ok(client) =
                crate::machine::api::api_client(server, Some(&ca_pem), AuthInfo::default())
            else {
                continue;
            };
            match client.apiserver_version().await {
                Ok(version) => {
                    if let Err(why) = check(own, &version.git_version, is_control_plane) {
                        tracing::warn!(%server, "{why}");
                    }
                }
                Err(_) => silent.push(server),
            }
        }
        left = silent;
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_not_newer_than_servers_and_servers_are_close_together() {
        for (own, server, node, plane) in [
            ("v1.36.2", "v1.36.2", true, true),
            ("v1.36.9", "v1.36.0", true, true),
            ("v1.35.0", "v1.36.2", true, true),
            ("v1.37.0", "v1.36.2", false, true),
            ("v1.33.4", "v1.36.2", true, false),
            ("v1.32.9", "v1.36.2", false, false),
            ("v2.36.2", "v1.36.2", false, false),
            ("v1.36.2", "v1.36.2+k3s1", true, true),
            ("v1.36.2", "v1.37.0-rc.1", true, true),
            ("v1.36.2", "somewhat new", true, true),
        ] {
            assert_eq!(check(own, server, false).is_ok(), node, "node {own} at {server}");
            assert_eq!(check(own, server, true).is_ok(), plane, "server {own} beside {server}");
        }
        let error = check("v1.37.0", "v1.36.2", false).unwrap_err().to_string();
        assert!(error.contains("upgrade the control plane first"), "{error}");
    }
}
