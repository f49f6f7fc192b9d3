//! The background tasks of a machine that belong to none of its roles. Each is restarted after a panic.

use std::net::SocketAddr;
use std::time::Duration;

use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::Shutdown;
use kijabi_lifecycle::cluster::{cluster_info, skew};
use kijabi_lifecycle::machine::servers::Servers;
use kijabi_lifecycle::machine::settings::Cluster;
use kube::Client;

use super::balancer::Balancer;
use super::up;

const RETRY_AFTER: Duration = Duration::from_secs(2);

pub(super) fn owner() -> Owner {
    Owner::new("machine")
}

/// Rotates the process's log, and exports its memory.
pub(super) fn tend_process(data: &std::path::Path, stop: &Shutdown) {
    let data = data.to_owned();
    owner().spawn_until("log", stop, move || {
        kijabi_lifecycle::machine::log_file::keep_small(data.clone())
    });
    owner().spawn_until(
        "allocator-metrics",
        stop,
        kijabi_lifecycle::machine::metrics::follow_allocator,
    );
}

/// Warns if this binary's version does not fit those of the API servers.
pub(super) fn check_skew(
    servers: Vec<SocketAddr>,
    ca_pem: String,
    is_control_plane: bool,
    stop: &Shutdown,
) {
    let check = move || skew::warn_of_skew(servers.clone(), ca_pem.clone(), is_control_plane);
    owner().spawn_until("version-skew", stop, check);
}

/// Keeps the balancer's list of API servers up to date.
pub(super) fn follow_servers(servers: Servers, node: Client, balancer: Balancer, stop: &Shutdown) {
    let follow = move |stop| {
        super::follow_servers::follow(servers.clone(), node.clone(), balancer.clone(), stop)
    };
    owner().spawn("api-servers", stop, follow);
}

/// Notes the addresses that control plane machines give up.
pub(super) fn follow_masters(data: &std::path::Path, node: Client, stop: &Shutdown) {
    let data = data.to_owned();
    owner()
        .spawn_until("masters", stop, move || super::retired::follow(data.clone(), node.clone()));
}

/// Labels this machine's Node as part of the control plane.
pub(super) fn label_node(admin: Client, node_name: String, stop: &Shutdown) {
    let label = move || up::label_control_plane(admin.clone(), node_name.clone());
    owner().spawn_until("node-role", stop, label);
}

/// Publishes the ranges of a cluster with two IP families, which may have had one before.
pub(super) fn publish_ranges(admin: Client, cluster: Cluster, stop: &Shutdown) {
    if !cluster.pod_network_cidr.contains(',') {
        return;
    }
    let publish = move || {
        let (admin, cluster) = (admin.clone(), cluster.clone());
        async move {
            while let Err(error) = cluster_info::add_second_ranges(&admin, &cluster).await {
                tracing::debug!("cannot publish the cluster's ranges yet: {error:#}");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    };
    owner().spawn_until("second-ranges", stop, publish);
}

/// Keeps the metrics of this machine's certificates up to date.
pub(super) fn follow_certificates(data: &std::path::Path, stop: &Shutdown) {
    let data = data.to_owned();
    let follow = move || kijabi_lifecycle::machine::metrics::follow_certificates(data.clone());
    owner().spawn_until("certificate-metrics", stop, follow);
}
