//! The controller of HelmCharts (`helm.cattle.io/v1`): each is installed by helm in a Job.
//!
//! Until there is a chart it has two watches and no leader election. Jobs and Secrets are polled, which
//! spares it caches of them. The API server checks that a chart's author has the rights of its Job.

mod failure;
pub(crate) mod plan;
mod reconcile;
mod records;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use kijabi_client::cache::spawn_watch;
use kijabi_client::election::{Election, Pace};
use kijabi_client::events::EventType;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_common::tasks::Shutdown;
use kijabi_pki::approval;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher;
use serde_json::Value;

use self::plan::{Chart, HostSettings};
use self::reconcile::{Progress, Release};
use crate::api::{self, Api, text};
use crate::definitions;

/// Names the controller that a chart belongs to.
pub(crate) const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
pub(crate) const MANAGER: &str = "kijabi";
/// Releases up to 0.5.0 wrote this in place of `MANAGER` when they moved a chart's Job.
const MANAGER_OF_MOVED: &str = "kijabi-kube-system";
pub(crate) const FINALIZER: &str = "kijabi.io/uninstall";
const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";
const PROXY_VARIABLES: [&str; 6] =
    ["ALL_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "all_proxy", "http_proxy", "https_proxy"];
const POLL_RUNNING: Duration = Duration::from_secs(1);
const POLL_IDLE: Duration = Duration::from_secs(10);

/// Runs until `shutdown`.
pub(crate) async fn run(api: Api, identity: &str, api_port: u16, shutdown: &Shutdown) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let watch = |kind: &str| {
        let (cache, kind) =
            (Cache::<DynamicObject>::new(&[]), GroupVersionKind::gvk("helm.cattle.io", "v1", kind));
        cache.feed(&queue);
        let all = kube::Api::all_with(api.client.clone(), &ApiResource::from_gvk(&kind));
        spawn_watch(
            "helm-charts",
            all,
            watcher::Config::default(),
            cache.clone(),
            shutdown.clone(),
        );
        cache
    };
    let first = async {
        definitions::ensure(&api, &definitions::chart_config()).await;
        definitions::ensure(&api, &definitions::chart()).await;
        let both = (watch("HelmChart"), watch("HelmChartConfig"));
        queue.done(&queue.next().await);
        both
    };
    let (charts, configs) = tokio::select! {
        () = shutdown.wait() => return,
        both = first => both,
    };
    let host = HostSettings { api_port, proxy_variables: proxy_variables() };
    let controller = Controller { api: &api, host, charts, configs, queue: queue.clone() };
    let election = Election {
        client: api.client.clone(),
        namespace: "kube-system",
        name: "kijabi-helm-controller",
        identity: identity.to_owned(),
    };
    election.run(Pace::default(), shutdown, |term| controller.lead(term)).await;
}

/// The machine's proxy, if it has one. helm reaches the cluster itself directly.
fn proxy_variables() -> Vec<(&'static str, String)> {
    let read = |name| std::env::var(name).ok().filter(|it| !it.is_empty());
    let mut all: Vec<_> =
        PROXY_VARIABLES.into_iter().filter_map(|name| Some((name, read(name)?))).collect();
    if !all.is_empty() {
        let given = read("NO_PROXY").or_else(|| read("no_proxy")).unwrap_or_default();
        all.extend(
            ["NO_PROXY", "no_proxy"]
                .map(|name| (name, format!("$(KUBERNETES_SERVICE_HOST),.svc,{given}"))),
        );
    }
    all
}

struct Controller<'a> {
    api: &'a Api,
    host: HostSettings,
    charts: Arc<Cache<DynamicObject>>,
    configs: Arc<Cache<DynamicObject>>,
    queue: Arc<WorkQueue<Key>>,
}

impl Controller<'_> {
    async fn lead(&self, term: Shutdown) {
        for chart in self.charts.all().into_iter().chain(self.configs.all()) {
            self.queue.add(Key::of(&*chart));
        }
        while !term.is_triggered() {
            let key = tokio::select! {
                () = term.wait() => return,
                key = self.queue.next() => key,
            };
            let again = tokio::select! {
                () = term.wait() => None,
                again = self.reconcile(&key) => again,
            };
            self.queue.done(&key);
            if let Some(wait) = again {
                self.queue.add_after(key, wait);
            }
        }
    }

    /// Warns of a HelmChartConfig that still has no HelmChart after a grace period.
    fn warn_of_config(&self, key: &Key) -> Option<Duration> {
        let config = self.configs.get(key)?;
        let age = kijabi_client::time::now()
            .duration_since(config.metadata.creation_timestamp.as_ref()?.0);
        if age.unsigned_abs() < POLL_IDLE {
            return Some(POLL_RUNNING);
        }
        let about = serde_json::json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": config.metadata});
        let message = format!("It has no effect: there is no HelmChart {key}");
        self.api.note(&about, EventType::Warning, "NoHelmChart", &message);
        None
    }

    /// Returns the requeue delay.
    async fn reconcile(&self, key: &Key) -> Option<Duration> {
        if self.charts.get(key).is_none() {
            return self.warn_of_config(key);
        }
        // With a stale cache, a deleted chart would be reinstalled, or its successor uninstalled.
        let path = api::path("helm.cattle.io/v1", "helmcharts", &key.namespace, &key.name);
        let live = self.api.get(&path).await;
        let live =
            live.inspect_err(|error| tracing::warn!(path, %error, "cannot read a HelmChart"));
        let Ok(Some(object)) = live else { return Some(POLL_IDLE) };
        if !is_ours(&object) && object["metadata"]["deletionTimestamp"].is_null() {
            return None;
        }
        let outcome = async {
            // A live read: a stale cache would install the chart without these values.
            let path =
                api::path("helm.cattle.io/v1", "helmchartconfigs", &key.namespace, &key.name);
            let config = self.api.get(&path).await?.unwrap_or_default();
            let mut chart = Chart { object: &object, config: &config["spec"], is_elevated: false };
            let mut is_approved = false;
            if !chart.is_privileged() {
                let path = api::path(
                    "rbac.authorization.k8s.io/v1",
                    "clusterrolebindings",
                    "",
                    approval::KEY_BINDING,
                );
                let binding = self.api.get(&path).await?.unwrap_or_default();
                is_approved = [&object, &config]
                    .iter()
                    .all(|it| it.is_null() || approval::is_approved(&binding, it));
            }
            // Only what administrators write decides the rights.
            let mut has_moved = false;
            if is_approved {
                let elevated = Chart { is_elevated: true, ..chart };
                let account = self.api.get(&api::path_of(&elevated.account())).await?;
                has_moved = account.is_some_and(|it| elevated.owns(&it));
            }
            is_approved &= !chart.reads_its_namespace();
            chart.is_elevated = has_moved || (is_approved && !chart.stays_limited());
            Release { api: self.api, host: &self.host, chart, is_approved, has_moved }
                .reconcile()
                .await
        };
        let outcome = outcome.await.inspect_err(|error| {
            tracing::debug!(%key, error = error.to_string(), "a HelmChart has failed");
        });
        Some(if matches!(outcome, Ok(Progress::Running)) { POLL_RUNNING } else { POLL_IDLE })
    }
}

/// Gets the object with this name. Fails if the chart does not own it.
async fn get_owned(api: &Api, chart: &Chart<'_>, like: &Value) -> Result<Option<Value>> {
    let (kind, name) = (text(&like["kind"]), text(&like["metadata"]["name"]));
    match api.get(&api::path_of(like)).await? {
        Some(found) if !chart.owns(&found) => {
            Err(anyhow!("the {kind} {name} exists and was not made for this HelmChart"))
        }
        found => Ok(found),
    }
}

/// Whether this controller manages the chart. If not, deleting it only removes the finalizer.
fn is_ours(chart: &Value) -> bool {
    let notes = &chart["metadata"]["annotations"];
    notes[UNMANAGED].is_null()
        && notes[MANAGED_BY].as_str().is_none_or(|it| it == MANAGER || it == MANAGER_OF_MOVED)
}
