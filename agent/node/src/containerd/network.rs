//! The built-in pod network of the agent's own containerd.

pub use kijabi_network::Ipv4Net as Cidr;

use super::Paths;
use crate::Error;

/// Writes the CNI configuration for the pod range and installs the masquerading rule.
pub async fn configure(paths: &Paths, pods: Cidr, cluster: Option<Cidr>) -> Result<(), Error> {
    Ok(kijabi_network::bridge::configure(&paths.network(), pods, cluster).await?)
}
