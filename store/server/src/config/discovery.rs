//! Discovers the initial members from DNS SRV records (`--discovery-srv`).

use kijabi_common::{clock, tasks};

use super::resolve::{RESOLVE_TIMEOUT, RETRY_INTERVAL, find_equivalent};
use super::{Config, Options, dns};

/// Fills in `initial_cluster`. A member that has served, as Kijabi or etcd, knows the others.
pub(crate) async fn discover(mut config: Config, options: &Options) -> Result<Config, String> {
    let has = |file: &str| config.data_dir.join("member").join(file).exists();
    if options.discovery_srv.is_empty() || has("peers") || has("snap/db") {
        return Ok(config);
    }
    let deadline = clock::now() + RESOLVE_TIMEOUT;
    config.initial_cluster = loop {
        match members(&config, options).await {
            Ok(members) => break members,
            Err(error) if clock::now() > deadline => return Err(error),
            Err(error) => tracing::warn!(error, "failed to resolve during SRV discovery"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    tracing::info!(nodes = config.initial_cluster, "got bootstrap from DNS for etcd-server");
    Ok(config)
}

/// Whether `initial_cluster` is from SRV records, which give a member its URL as its name.
pub(crate) fn is_discovered(config: &Config) -> bool {
    config.initial_members().keys().any(|name| name.contains("://"))
}

// Differs from etcd: a target whose name does not resolve yet is a member all the same.
async fn members(config: &Config, options: &Options) -> Result<String, String> {
    let (domain, suffix) = (&options.discovery_srv, &options.discovery_srv_name);
    let dash = if suffix.is_empty() { "" } else { "-" };
    let (mut urls, mut failure) = (Vec::new(), String::new());
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        match dns::lookup_srv(&format!("_{service}{dash}{suffix}._tcp.{domain}")).await {
            Ok(targets) => {
                urls.extend(targets.iter().map(|(host, port)| format!("{scheme}://{host}:{port}")));
            }
            Err(error) => failure = format!(": {error}"),
        }
    }
    let (name, local_urls) = (config.name.clone(), config.initial_advertise_peer_urls.clone());
    let task = tasks::blocking(move || {
        let (ours, others): (Vec<_>, Vec<_>) =
            urls.iter().partition(|url| find_equivalent(url, &local_urls).is_some());
        if ours.is_empty() {
            return Err(format!("cannot find local etcd member {name:?} in SRV records{failure}"));
        }
        let ours = ours.iter().map(|url| format!("{name}={url}"));
        let others = others.iter().map(|url| format!("{url}={url}"));
        Ok(ours.chain(others).collect::<Vec<_>>().join(","))
    });
    task.await.map_err(|error| error.to_string())?
}
