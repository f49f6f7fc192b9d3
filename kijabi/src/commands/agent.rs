//! `kijabi agent`: one real node, or many simulated ones.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Taint;
use kijabi_agent::{Config, ServerConfig, hollow};
use kijabi_common::ip::{Dual, IpNet};
use kijabi_common::metrics::Component;
use kijabi_common::tasks::Shutdown;
use kijabi_lifecycle::kubeconfig;

use crate::cli;
use crate::process::component;
use crate::run::assembly::Assembly;

/// Runs the agent, or simulated nodes if `--hollow` asks for them.
pub(crate) async fn agent(args: cli::Agent, shutdown: Shutdown) -> anyhow::Result<()> {
    let client = kubeconfig::client_of_file(&args.kubeconfig, Some(Component::Kubelet)).await?;
    if args.hollow > 0 {
        let mut config = hollow::Config::new(client, args.hollow);
        config.prefix = args.hollow_prefix;
        config.watches_network = args.hollow_watches;
        config.labels = labels(&args.node_labels).context("--node-labels")?;
        for (key, value) in labels(&args.hollow_taints).context("--hollow-taints")? {
            let effect = "NoSchedule".to_owned();
            config.taints.push(Taint { key, value: Some(value), effect, time_added: None });
        }
        let pods: Dual<IpNet> = args.cluster_cidr.parse().map_err(anyhow::Error::msg)?;
        config.families = pods.families();
        return Assembly::alone(shutdown, |it| it.start_hollow_nodes(config)).await;
    }
    let node_name = args.node_name.unwrap_or_else(component::host_name);
    let mut config = Config::new(node_name, client, args.data_dir);
    config.network = args.network.options();
    config.cloud = args.plugins.cloud();
    config.cni = args.plugins.cni();
    config.kubelet_dir = args.plugins.root_dir.unwrap_or(config.kubelet_dir);
    config.runtime_endpoint = args.container_runtime_endpoint;
    config.settings_file = args.config;
    config.pod_cidr = args.pod_cidr;
    config.cluster_cidr = Some(args.cluster_cidr);
    config.node_ip = args.node_ip.map(Dual::first);
    config.second_node_ip = args.node_ip.and_then(Dual::second);
    config.cluster_dns = args.cluster_dns;
    config.cluster_domain = args.cluster_domain;
    config.labels = labels(&args.node_labels).context("--node-labels")?;
    if let (Some(cert), Some(key), Some(client_ca)) =
        (args.tls_cert_file, args.tls_private_key_file, args.client_ca_file)
    {
        let bind = ([0, 0, 0, 0], args.port).into();
        config.server = Some(ServerConfig { bind, cert, key, client_ca });
    }
    Assembly::alone(shutdown, |it| it.start_agent(config)).await
}

/// `key=value` pairs.
fn labels(pairs: &[String]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    for pair in pairs {
        let Some((key, value)) = pair.split_once('=') else {
            bail!("{pair:?} is not key=value");
        };
        labels.insert(key.to_owned(), value.to_owned());
    }
    Ok(labels)
}
