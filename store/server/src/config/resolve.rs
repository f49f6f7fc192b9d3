//! Compares peer URLs as etcd does: by their addresses where their hosts are spelled differently.
//!
//! URLs that are written alike need no lookup, so the usual start does not depend on DNS.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use kijabi_common::tasks;

use super::Config;
use super::values::host_port;

/// How long etcd waits for a name, such as that of a pod that has just started.
pub(super) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Scheme, host and port of a URL whose host etcd would resolve.
fn parts(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, authority) = url.split_once("://")?;
    let (host, port) = host_port(authority)?;
    (scheme.starts_with("http") && host != "localhost").then_some((scheme, host, port))
}

/// The hosts of two URLs that differ in nothing else.
fn hosts<'a>(one: &'a str, other: &'a str) -> Option<[&'a str; 2]> {
    let (one, other) = (parts(one)?, parts(other)?);
    ((one.0, one.2) == (other.0, other.2)).then_some([one.1, other.1])
}

fn addresses(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|it| it.ip().to_canonical()).collect()
}

/// The one URL in `known` that equals `url` or resolves to its address. Blocks on DNS.
pub(super) fn find_equivalent<'a>(url: &str, known: &'a [String]) -> Option<&'a String> {
    if let Some(exact) = known.iter().find(|it| *it == url) {
        return Some(exact);
    }
    let mut same = known.iter().filter(|it| {
        let resolved = hosts(url, it).map(|hosts| hosts.map(addresses));
        resolved.is_some_and(|[one, other]| one.iter().any(|address| other.contains(address)))
    });
    let first = same.next()?;
    same.next().is_none().then_some(first)
}

/// Waits until the names resolve that a comparison of the two lists depends on.
async fn wait_for_dns(one: &[String], other: &[String]) -> Result<(), String> {
    let mut needed = Vec::new();
    for url in one.iter().filter(|url| !other.contains(url)) {
        let unmatched = other.iter().filter(|it| !one.contains(it));
        needed.extend(unmatched.filter_map(|it| hosts(url, it)).flatten());
    }
    let deadline = kijabi_common::clock::now() + RESOLVE_TIMEOUT;
    for host in needed {
        let resolving = async {
            while let Err(error) = tokio::net::lookup_host((host, 0)).await.map(drop) {
                tracing::warn!(host, %error, "failed to resolve URL Host");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let resolved = tokio::time::timeout_at(deadline, resolving).await;
        resolved.map_err(|_| format!("failed to resolve {host:?} within {RESOLVE_TIMEOUT:?}"))?;
    }
    Ok(())
}

/// [`Config::check_bootstrap`], once the names that it compares resolve.
pub(crate) async fn check_bootstrap(config: &Config) -> Result<(), String> {
    if !config.initial_cluster_existing {
        let local_urls = config.initial_members().remove(&config.name).unwrap_or_default();
        wait_for_dns(&local_urls, &config.initial_advertise_peer_urls).await?;
    }
    let config = config.clone();
    tasks::blocking(move || config.check_bootstrap()).await.map_err(|error| error.to_string())?
}

/// Rewrites the URLs of `members` to the spelling that a running cluster has for them.
pub(crate) async fn normalize_urls(
    members: &mut BTreeMap<String, Vec<String>>,
    known: &[String],
) -> Result<(), String> {
    let given: Vec<String> = members.values().flatten().cloned().collect();
    wait_for_dns(&given, known).await?;
    for url in members.values_mut().flatten().filter(|url| !known.contains(url)) {
        let (ours, known) = (url.clone(), known.to_vec());
        let equivalent =
            tasks::blocking(move || find_equivalent(&ours, &known).cloned().unwrap_or(ours));
        *url = equivalent.await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
