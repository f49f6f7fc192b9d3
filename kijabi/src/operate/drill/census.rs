//! Compares the keys of a restored store with the objects that its API server can read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::TryStreamExt as _;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kijabi_common::terminal::say;
use kijabi_lifecycle::machine::api;
use kijabi_store_client::Connection;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt as _};

const PREFIX: &str = "/registry/";
/// Prefixes of keys that hold no objects.
const INTERNAL: [&str; 5] = ["health", "kijabi-", "masterleases", "peerserverleases", "ranges/"];
/// Appears in the error of a list that needs a conversion webhook.
const CONVERSION: &str = "conversion webhook";
const PAGE: u32 = 200;
const PAGE_MAX: Duration = Duration::from_secs(60);
/// An API server that cannot decrypt a resource never gets ready, but serves the others.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Keys by the resource version and the name of their objects.
type Keys = BTreeMap<(String, String), String>;

pub(super) struct Census {
    store: Connection,
    unread: Keys,
}

async fn keys(store: &Connection) -> anyhow::Result<Keys> {
    let mut all = Keys::new();
    let mut pairs = store.scan(PREFIX, PAGE.into());
    while let Some(pair) = pairs.try_next().await? {
        let key = String::from_utf8_lossy(&pair.key[PREFIX.len()..]);
        if let Some((_, name)) = key.rsplit_once('/')
            && (is_custom(&key) || !INTERNAL.iter().any(|it| key.starts_with(it)))
        {
            all.insert((pair.mod_revision.to_string(), name.to_owned()), key.to_string());
        }
    }
    Ok(all)
}

fn is_custom(key: &str) -> bool {
    key.split('/').next().is_some_and(|it| it.contains('.'))
}

/// `secrets`, or `GROUP/PLURAL` of a custom resource.
fn prefix(key: &str) -> String {
    key.split('/').take(if is_custom(key) { 2 } else { 1 }).collect::<Vec<_>>().join("/")
}

/// All listable resources, in each version. Aggregated APIs do not answer, and store nothing here.
async fn resources(client: &Client) -> anyhow::Result<Vec<ApiResource>> {
    let mut lists = vec![client.list_core_api_resources("v1").await?];
    let services = Api::<APIService>::all(client.clone()).list(&ListParams::default()).await?;
    let services = services.into_iter().filter_map(|it| it.spec).filter(|it| it.service.is_some());
    let aggregated: Vec<_> =
        services.filter_map(|it| Some(format!("{}/{}", it.group?, it.version?))).collect();
    for group in client.list_api_groups().await?.groups {
        let versions = group.versions.into_iter().map(|it| it.group_version);
        for version in versions.filter(|it| !aggregated.contains(it)) {
            let asked =
                api::until_done(async || Ok(client.list_api_group_resources(&version).await?));
            lists.push(asked.await.with_context(|| format!("cannot discover {version}"))?);
        }
    }
    let mut all = Vec::new();
    for list in lists {
        let (group, version) = list.group_version.split_once('/').unwrap_or(("", "v1"));
        let stored =
            list.resources.into_iter().filter(|it| it.verbs.iter().any(|verb| verb == "watch"));
        all.extend(stored.map(|it| ApiResource {
            group: group.to_owned(),
            version: version.to_owned(),
            api_version: list.group_version.clone(),
            kind: it.kind,
            plural: it.name,
        }));
    }
    Ok(all)
}

impl Census {
    /// Must run before the API server starts and writes.
    pub(super) async fn take(store: Connection) -> anyhow::Result<Self> {
        Ok(Self { unread: keys(&store).await?, store })
    }

    /// Prints what was read and returns the verdict; an error if an object cannot be read.
    pub(super) async fn compare(mut self, client: &Client) -> anyhow::Result<String> {
        let ready = api::until_done(async || api::is_ready(client).await);
        let ready = tokio::time::timeout(READY_TIMEOUT, ready).await;
        let (all, mut served, mut errors) = (self.unread.len(), BTreeSet::new(), BTreeMap::new());
        for resource in resources(client).await? {
            let (before, ApiResource { group, plural, .. }) = (self.unread.len(), &resource);
            let names = [plural.clone(), format!("{group}/{plural}")];
            if let Err(error) = self.read(client, &resource).await {
                errors.extend(names.clone().map(|name| (name, error.root_cause().to_string())));
            }
            served.extend(names);
            if let count @ 1.. = before - self.unread.len() {
                say(format_args!(
                    "{count:>8} {}",
                    format!("{plural}.{group}").trim_end_matches('.')
                ));
            }
        }
        // These resources are stored under their legacy names.
        served.extend(["minions".to_owned(), "ingress".to_owned(), "controllers".to_owned()]);
        let read = all - self.unread.len();
        // Events expire, and the API server rewrites a few objects of its own.
        let (now, mut left) = (keys(&self.store).await?, BTreeMap::<String, Vec<&String>>::new());
        for (_, key) in self.unread.iter().filter(|it| now.contains_key(it.0)) {
            left.entry(prefix(key)).or_default().push(key);
        }
        let (mut lost, mut unchecked) = (0, 0);
        for (prefix, keys) in left {
            let (sum, why) = match errors.get(&prefix) {
                Some(why) if why.contains(CONVERSION) => {
                    (&mut unchecked, "they need their conversion webhook")
                }
                Some(why) => (&mut lost, why.as_str()),
                None if served.contains(&prefix) => (&mut lost, "no list has them"),
                None => (&mut unchecked, "their kind is not served"),
            };
            *sum += keys.len();
            say(format_args!("[drill] {} not read, such as {:?}: {why}", keys.len(), keys[0]));
        }
        ensure!(
            lost == 0,
            "{lost} of {all} objects cannot be read. If they are encrypted with keys outside pki/, \
             a restore needs those, too: give --encryption-provider-config"
        );
        ensure!(
            matches!(ready, Ok(Ok(())))
                || api::is_ready(client).await.is_ok()
                || errors.values().any(|it| it.contains(CONVERSION)),
            "{read} objects were read, but the restored API server does not get ready"
        );
        let rest = if unchecked > 0 {
            format!("; {unchecked} more have only their checksum verified")
        } else {
            String::new()
        };
        Ok(format!("the backup is whole: {read} objects were read{rest}"))
    }

    async fn read(&mut self, client: &Client, resource: &ApiResource) -> anyhow::Result<()> {
        let api = Api::<DynamicObject>::all_with(client.clone(), resource);
        let mut params = ListParams::default().limit(PAGE);
        loop {
            let page =
                tokio::time::timeout(PAGE_MAX, api.list(&params)).await.context("no answer")??;
            for object in &page.items {
                self.unread
                    .remove(&(object.resource_version().unwrap_or_default(), object.name_any()));
            }
            params.continue_token = page.metadata.continue_.filter(|it| !it.is_empty());
            if params.continue_token.is_none() {
                return Ok(());
            }
        }
    }
}
