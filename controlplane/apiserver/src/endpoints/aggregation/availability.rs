//! Probes the servers behind APIServices, sets their `Available` condition and collects their
//! discovery documents. Each API server probes independently.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use kijabi_kinds::kinds::apiservice;
use serde_json::{Value, json};

use super::{Aggregation, GROUP, PATH, PLURAL, Remote, own_request};
use crate::backend::cache::{Selection, Start, WatchCache, WatchItem};
use crate::backend::objects::{ObjectAt, Objects as _};
use crate::backend::outbound::{Destination, ready};
use crate::backend::registry::Registry;
use crate::backend::storage::Revision;
use crate::base::limits::OUTBOUND_ANSWER_BYTES_MAX;
use crate::base::loopback::Loopback;
use crate::base::retry;
use crate::base::status::ApiError;
use crate::base::system_fields::timestamp;
use crate::endpoints::discovery::RemoteVersion;

/// The timeout of a discovery request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The probe interval while all are available, and otherwise.
const PERIOD: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);

pub(super) struct Availability {
    aggregation: Aggregation,
    client: Loopback,
}

/// The reason and message of a failed `Available` condition.
type Reason = (&'static str, String);

impl Availability {
    pub(super) fn new(aggregation: Aggregation, client: Loopback) -> Self {
        Self { aggregation, client }
    }

    pub(super) async fn run(self) {
        retry::forever("APIServices", || self.follow()).await;
    }

    /// Probes on each change and periodically, until the watch ends.
    async fn follow(&self) -> Result<(), ApiError> {
        let kind = Registry::kind(GROUP, "v1", PLURAL).ok_or_else(ApiError::unknown_resource)?;
        let cache = self.aggregation.0.registry.cache(kind)?;
        cache.wait_fresh(Revision(0)).await?;
        let mut watcher = cache.watch(Start::Now, Selection::default())?;
        loop {
            let pause = if self.probe_all(&cache).await? { PERIOD } else { RETRY };
            tokio::select! {
                step = watcher.next() => match step {
                    // Delay, so that servers that disagree do not overwrite each other in a tight
                    // loop.
                    WatchItem::Events(_) | WatchItem::InitialEnd => tokio::time::sleep(RETRY).await,
                    WatchItem::Failed(error) => return Err(error),
                    WatchItem::Ended => return Ok(()),
                },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Probes all servers once. Returns whether all are available.
    async fn probe_all(&self, cache: &WatchCache) -> Result<bool, ApiError> {
        let all = self.aggregation.0.remotes.by_name.read().clone();
        let probes = all.iter().map(|(name, remote)| async move {
            let outcome = self.check(name, remote).await;
            (name, remote, outcome)
        });
        let (mut described, mut verdicts, mut all_available) = (Vec::new(), Vec::new(), true);
        let before = self.aggregation.described();
        for (name, remote, outcome) in join_all(probes).await {
            let is_available = outcome.is_ok();
            all_available &= is_available;
            let known = || before.iter().find(|one| one.is(&remote.spec)).cloned();
            let description = match &outcome {
                Ok((resources, openapi)) => {
                    RemoteVersion::new(&remote.spec, resources.clone(), openapi.as_deref())
                }
                Err(_) => known()
                    .unwrap_or_else(|| RemoteVersion::new(&remote.spec, json!([]), None))
                    .stale(),
            };
            described.push(description);
            verdicts.push((name, outcome.err()));
        }
        // Clients prefer the first version of a group.
        described.sort_by_key(|one| std::cmp::Reverse(one.priority));
        if *before != described {
            *self.aggregation.0.described.write() = Arc::new(described);
        }
        let states =
            verdicts.iter().map(|(name, why)| (name.as_str(), why.as_ref().map(|it| it.0)));
        crate::backend::metrics::set_availability(states);
        // Last, because a client that sees `Available` must find the resources in discovery.
        for (name, failure) in verdicts {
            self.set_condition(cache, name, failure).await?;
        }
        Ok(all_available)
    }

    /// A server's resources and OpenAPI URL, or why it is unavailable.
    async fn check(&self, name: &str, remote: &Remote) -> Result<(Value, Option<String>), Reason> {
        self.check_service(&remote.spec["service"]).await?;
        let failed = |why: String| ("FailedDiscoveryCheck", why);
        let destination = remote.destination.as_ref().map_err(|why| failed(why.to_string()))?;
        let text = |field: &str| remote.spec[field].as_str().unwrap_or_default();
        let path = match text("group") {
            "" => format!("/api/{}", text("version")),
            group => format!("/apis/{group}/{}", text("version")),
        };
        let mut list = self.get_json(destination, &path).await.map_err(|why| {
            failed(format!("failing or missing response from {path} of {name}: {why}"))
        })?;
        // OpenAPI is optional.
        let index = self.get_json(destination, "/openapi/v3").await.unwrap_or_default();
        let openapi = &index["paths"][path.trim_start_matches('/')]["serverRelativeURL"];
        let is_own = |url: &&str| url.starts_with(&format!("/openapi/v3{path}"));
        let openapi = openapi.as_str().filter(is_own).map(str::to_owned);
        let resources = list.get_mut("resources").map(Value::take).unwrap_or_default();
        Ok((resources, openapi))
    }

    async fn get_json(&self, server: &Destination, path: &str) -> anyhow::Result<Value> {
        let registry = &*self.aggregation.0.registry;
        let asking = async {
            let response = server.forward(registry, own_request(path)?).await?;
            let status = response.status();
            if !status.is_success() {
                bail!("bad status from {path}: {}", status.as_u16());
            }
            let body = Limited::new(response.into_body(), OUTBOUND_ANSWER_BYTES_MAX);
            let bytes = body.collect().await.map_err(|error| anyhow!(error))?.to_bytes();
            Ok(serde_json::from_slice(&bytes)?)
        };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, asking).await;
        answer.with_context(|| format!("timed out waiting for {path}"))?
    }

    /// Checks that the Service exists and has ready endpoints.
    async fn check_service(&self, service: &Value) -> Result<(), Reason> {
        let text = |field: &str| service[field].as_str().unwrap_or_default();
        let (namespace, name) = (text("namespace"), text("name"));
        let port = service["port"].as_i64().unwrap_or(443);
        let registry = &self.aggregation.0.registry;
        let at = |plural| ObjectAt { group: "", plural, namespace, name };
        let unknown = |error: ApiError| {
            let why = format!("service/{name} in {namespace:?} cannot be checked due to: {error}");
            ("ServiceAccessError", why)
        };
        let Some(found) = registry.get(at("services")).await.map_err(unknown)? else {
            let why = format!("service/{name} in {namespace:?} is not present");
            return Err(("ServiceNotFound", why));
        };
        if found["spec"]["type"] != "ClusterIP" {
            return Ok(());
        }
        let mut ports = found["spec"]["ports"].as_array().into_iter().flatten();
        let Some(port) = ports.find(|one| one["port"] == port) else {
            let why = format!("service/{name} in {namespace:?} is not listening on port {port}");
            return Err(("ServicePortError", why));
        };
        let port_name = port["name"].as_str().unwrap_or_default();
        let Some(ready) = ready(&**registry, namespace, name, &port["name"]).await else {
            let why = format!("cannot find endpointslices for service/{name} in {namespace:?}");
            return Err(("EndpointsNotFound", why));
        };
        if !ready.is_empty() {
            return Ok(());
        }
        let why = format!(
            "endpointslices for service/{name} in {namespace:?} have no addresses with port name \
             {port_name:?}"
        );
        Err(("MissingEndpoints", why))
    }

    /// Updates the condition if it has changed.
    async fn set_condition(
        &self,
        cache: &WatchCache,
        name: &str,
        failure: Option<Reason>,
    ) -> Result<(), ApiError> {
        let Some(entry) = cache.get("", name)? else { return Ok(()) };
        let mut object = entry.object();
        let is_available = failure.is_none();
        let (reason, message) =
            failure.unwrap_or_else(|| ("Passed", "all checks passed".to_owned()));
        let status = match reason {
            "ServiceAccessError" => "Unknown",
            _ if is_available => "True",
            _ => "False",
        };
        let before = apiservice::available(&object).cloned().unwrap_or_default();
        if before["status"] == status && before["reason"] == reason && before["message"] == message
        {
            return Ok(());
        }
        let time = match &before["lastTransitionTime"] {
            Value::String(time) if before["status"] == status => time.clone(),
            _ => timestamp(),
        };
        let available = json!({"type": "Available", "status": status,
            "lastTransitionTime": time, "reason": reason, "message": message});
        let others = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let others = others.into_iter().filter(|one| one["type"] != "Available");
        object["status"]["conditions"] = std::iter::once(available).chain(others).collect();
        if let Err(refused) = self.client.update(&format!("{PATH}/{name}/status"), &object).await {
            // After a conflict, the watch triggers another pass.
            tracing::debug!(%refused, name, "the condition stays as it was");
        }
        Ok(())
    }
}
