//! The counterpart of client-go for controllers, the scheduler and agents: informer caches, work
//! queues, leader election, events, and shared logic for node selectors and volumes.
//!
//! A cache may lag behind this process's own writes.

pub mod cache;
pub mod declared_features;
pub mod election;
pub mod errors;
pub mod events;
mod interner;
pub mod json;
pub mod level;
pub mod limits;
pub mod metrics;
pub mod node_selector;
pub mod outcome;
pub mod pod_view;
pub mod pods;
pub mod quantity;
pub mod queue;
pub mod requests;
pub mod resource_claims;
pub mod time;
pub mod transport;
pub mod volumes;
pub mod watch;

pub use cache::{Cache, Key, ObjectChange};
pub use errors::message_of;
pub use queue::WorkQueue;

/// The annotation of a service that names the node which answers for its load balancer's address. The
/// controller for load balancers writes it, the nodes' agents read it.
pub const ANNOUNCED_BY: &str = "kijabi/announced-by";

/// Client settings from a kubeconfig, without the proxy of `HTTPS_PROXY`. That variable is set for
/// image pulls; the cluster's own servers are reached directly.
pub async fn direct_config(
    mut kubeconfig: kube::config::Kubeconfig,
) -> Result<kube::Config, kube::config::KubeconfigError> {
    // kube reads the variable, and may fail on its value, only for a cluster that names no proxy.
    const NONE: &str = "http://direct.invalid/";
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        if cluster.proxy_url.as_deref().is_none_or(str::is_empty) {
            cluster.proxy_url = Some(NONE.to_owned());
        }
    }
    let options = kube::config::KubeConfigOptions::default();
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &options).await?;
    config.proxy_url.take_if(|url| *url == NONE);
    Ok(config)
}
