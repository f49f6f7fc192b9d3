//! Follows the cluster's API level, which rises at the end of an upgrade without a restart of clients.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks::{self, Shutdown};
use kijabi_model::version::Level;
use kube::api::{Api, ListParams};
use kube::core::Request;
use kube::runtime::watcher::Config;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;

use crate::cache::{Cache, spawn_watch};
use crate::errors::code_of;

const POLL: Duration = Duration::from_secs(5);
const AFTER_ERROR: Duration = Duration::from_millis(500);

/// The level of the server that answers; `None` if it does not say.
async fn read(client: &Client) -> Option<Level> {
    let info = tokio::time::timeout(POLL, client.apiserver_version()).await.ok()?.ok()?;
    Level::of_server(&info.minor, info.emulation_minor.as_deref())
}

/// Resolves once the cluster has this level or a later one.
pub async fn reached(client: &Client, level: Level) {
    while read(client).await < Some(level) {
        tokio::time::sleep(POLL).await;
    }
}

/// Like [`spawn_watch`], for a kind that exists from the level `since` on. While it is not served, the
/// cache is empty and counts as synced, so that nobody waits for it.
pub fn spawn_watch_since<K>(
    since: Level,
    name: &'static str,
    (api, config): (Api<K>, Config),
    cache: Arc<Cache<K>>,
    shutdown: Shutdown,
) where
    K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    tasks::spawn_until(name, shutdown.clone(), async move {
        let client = api.clone().into_client();
        loop {
            match is_served(&client, api.resource_url(), since).await {
                Some(true) => break,
                Some(false) if !cache.is_synced() => cache.replace(Vec::new()),
                _ => {}
            }
            tokio::time::sleep(if cache.is_synced() { POLL } else { AFTER_ERROR }).await;
        }
        spawn_watch(name, api, config, cache, shutdown);
    });
}

/// `None` if no server answered. The level comes first: an older server's roles forbid the list.
async fn is_served(client: &Client, path: &str, since: Level) -> Option<bool> {
    if read(client).await.is_some_and(|level| level < since) {
        return Some(false);
    }
    let request = Request::new(path).list_metadata(&ListParams::default().limit(1)).ok()?;
    match client.request_text(request).await {
        Ok(_) => Some(true),
        Err(error) if code_of(&error) == 403 => {
            tracing::warn!(path, %error, "cannot list a kind; continuing without its objects");
            Some(false)
        }
        Err(error) => (code_of(&error) == 404).then_some(false),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::resource::v1::DeviceTaintRule;
    use kube::client::Body;
    use parking_lot::Mutex;
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_kind_is_empty_until_it_is_served() {
        // The server's level, and the status code of a list.
        let state = Arc::new(Mutex::new(("37", 500)));
        let server = state.clone();
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (level, code) = *server.lock();
            async move {
                let items = json!([{"metadata": {"name": "r", "resourceVersion": "1"}}]);
                let (code, body) = match request.uri().to_string() {
                    uri if uri == "/version" => {
                        (200, json!({"minor": "37", "emulationMinor": level}))
                    }
                    uri if uri.contains("watch=true") => std::future::pending().await,
                    _ if code != 200 => (code, json!({"code": code})),
                    _ => (200, json!({"metadata": {"resourceVersion": "1"}, "items": items})),
                };
                http::Response::builder()
                    .status(code)
                    .body(Body::from(body.to_string().into_bytes()))
            }
        });
        let all = (Api::<DeviceTaintRule>::all(Client::new(service, "a")), Config::default());
        let cache = Cache::new(&[]);
        spawn_watch_since(Level::new(37), "test", all, cache.clone(), Shutdown::new());
        for (answers, expected) in [
            (("37", 500_u16), (false, 0)),
            (("36", 200), (true, 0)),
            (("37", 404), (true, 0)),
            (("37", 200), (true, 1)),
        ] {
            *state.lock() = answers;
            tokio::time::sleep(POLL * 3).await;
            assert_eq!((cache.is_synced(), cache.len()), expected, "{answers:?}");
        }
    }
}
