//! Verifies a migration by comparing the old store's objects with those the new API server serves.
//!
//! Differences are only warnings, because the new cluster is already running.

mod findings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use kijabi_common::terminal::say;
use kijabi_kinds::catalogue::KINDS;
use kijabi_lifecycle::machine::api::CLUSTER_TIMEOUT;
use kijabi_lifecycle::machine::layout;
use kube::Client;
use kube::api::ListParams;
use serde_json::{Value, json};

use self::findings::{Findings, items, text};
use super::survey::{DEFINITIONS, ROOT};
use super::{OldCluster, decode, names_in};
use crate::cli::machine::Init;

const PAGE_OBJECTS_MAX: u32 = 500;
/// Resources that expire, or that the API server derives from others.
const TRANSIENT: [&str; 4] = ["certificatesigningrequests", "events", "ipaddresses", "leases"];

type Stored = BTreeMap<Vec<u8>, Vec<u8>>;

struct Resource {
    /// As kubectl takes it.
    name: String,
    url: String,
    prefix: String,
}

/// Prints what differs, if the flags name an old cluster.
pub(crate) async fn compare(args: &Init, client: &Client, data: &Path) {
    let Some(old) = super::find(args).transpose() else { return };
    match async { examine(&old?, client, data).await }.await {
        Ok(lines) => say(format_args!("[compare] {}", lines.join("\n\t"))),
        Err(error) => say(format_args!(
            "[compare] WARNING: the clusters were not compared; run this command again: {error:#}"
        )),
    }
}

async fn examine(old: &OldCluster, client: &Client, data: &Path) -> anyhow::Result<Vec<String>> {
    let (stored, mut findings) = (old.objects.open()?.values(&[ROOT])?, Findings::default());
    let (names, _) = names_in(&data.join(layout::PKI_DIR).join("apiserver.crt"))?;
    findings.certificate(&old.names, &names, &old.cluster.service_dns_domain);
    for resource in resources(&stored) {
        if let Err(error) = compare_all(client, &resource, &stored, &mut findings).await {
            findings.note(format!("not compared ({error:#})"), &resource.name);
        }
    }
    Ok(findings.lines())
}

/// The values below `prefix`, by the rest of their keys.
fn below<'a>(stored: &'a Stored, prefix: &str) -> BTreeMap<String, &'a [u8]> {
    let entries = stored.range(prefix.as_bytes().to_vec()..).map_while(|(key, value)| {
        Some((
            String::from_utf8_lossy(key.strip_prefix(prefix.as_bytes())?).into_owned(),
            &value[..],
        ))
    });
    entries.collect()
}

/// Nodes come first, since the findings about pods depend on them.
fn resources(stored: &Stored) -> Vec<Resource> {
    let resource = |group: &str, version: &str, plural: &str, prefix: &str| {
        let (name, root) = match group {
            "" => (plural.to_owned(), "/api".to_owned()),
            _ => (format!("{plural}.{group}"), format!("/apis/{group}")),
        };
        Resource {
            name,
            url: format!("{root}/{version}/{plural}"),
            prefix: format!("{ROOT}{prefix}/"),
        }
    };
    let own = KINDS.iter().filter(|it| it.is_storage_form() && !TRANSIENT.contains(&it.plural));
    let mut all: Vec<_> =
        own.map(|it| resource(it.group, it.version, it.plural, it.storage_prefix)).collect();
    for definition in
        below(stored, &format!("{ROOT}{DEFINITIONS}")).into_values().filter_map(decode)
    {
        let spec = &definition["spec"];
        let (group, plural) = (text(&spec["group"]), text(&spec["names"]["plural"]));
        // The stored version needs no conversion webhook.
        let served = items(&spec["versions"]).iter().filter(|it| it["served"] == true);
        if let Some(version) = served.max_by_key(|it| it["storage"] == true) {
            all.push(resource(group, text(&version["name"]), plural, &format!("{group}/{plural}")));
        }
    }
    all.sort_by_key(|it| it.name != "nodes");
    all
}

/// Of an object that was stored in another version, the part that no conversion changes.
fn comparable(old: Value, version: &Value) -> Value {
    if old["apiVersion"] == *version {
        return old;
    }
    json!({"metadata": {"uid": old["metadata"]["uid"], "labels": old["metadata"]["labels"]}})
}

async fn compare_all(
    client: &Client,
    resource: &Resource,
    stored: &Stored,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let mut left = below(stored, &resource.prefix);
    let mut params = ListParams::default().limit(PAGE_OBJECTS_MAX);
    while !left.is_empty() {
        let request = kube::core::Request::new(&resource.url).list(&params)?;
        let page = tokio::time::timeout(CLUSTER_TIMEOUT, client.request::<Value>(request)).await;
        let page = page
            .context("no answer")?
            .map_err(|it| anyhow::anyhow!(kijabi_client::errors::message_of(&it)))?;
        for new in items(&page["items"]) {
            let key = format!(
                "{}/{}",
                text(&new["metadata"]["namespace"]),
                text(&new["metadata"]["name"])
            );
            if let Some((key, old)) = left.remove_entry(key.trim_start_matches('/')) {
                let old = decode(old).map(|it| comparable(it, &page["apiVersion"]));
                findings.present(&resource.name, &key, old, new);
            }
        }
        match text(&page["metadata"]["continue"]) {
            "" => break,
            token => params = params.continue_token(token),
        }
    }
    for (key, old) in left {
        findings.absent(&resource.name, &key, &decode(old).unwrap_or_default());
    }
    Ok(())
}
