//! The controller of HelmCharts (`helm.cattle.io/v1`): each is installed by helm in a Job.
//!
//! Until there is a chart it has one watch and no leader election. Jobs and Secrets are polled, which
//! spares it caches of them. The API server checks that a chart's author has the rights of its Job.

mod failure;
pub(crate) mod plan;
mod reconcile;

use std::sync::Arc;
use std::time::Duration;

use kijabi_client::cache::spawn_watch;
use kijabi_client::election::Election;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_common::tasks::Shutdown;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher;
use serde_json::Value;

use self::plan::{Around, Chart};
use self::reconcile::{Progress, Release};
use crate::api::{self, Api};
use crate::definitions;

/// Names the controller that a chart belongs to.
pub(crate) const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
pub(crate) const MANAGER: &str = "kijabi";
pub(crate) const FINALIZER: &str = "kijabi.io/uninstall";
const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";
const PROXY_VARIABLES: [&str; 6] =
    ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"];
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
        let charts = watch("HelmChart");
        queue.done(&queue.next().await);
        charts
    };
    let charts = tokio::select! {
        () = shutdown.wait() => return,
        charts = first => charts,
    };
    watch("HelmChartConfig");
    let variables =
        PROXY_VARIABLES.iter().filter_map(|name| Some((*name, std::env::var(name).ok()?)));
    let around = Around { api_port, proxy_variables: variables.collect() };
    let controller = Controller { api: &api, around, charts, queue: queue.clone() };
    let election = Election {
        client: api.client.clone(),
        namespace: "kube-system",
        name: "kijabi-helm-controller",
        identity: identity.to_owned(),
    };
    election.run(shutdown, |term| controller.lead(term)).await;
}

struct Controller<'a> {
    api: &'a Api,
    around: Around,
    charts: Arc<Cache<DynamicObject>>,
    queue: Arc<WorkQueue<Key>>,
}

impl Controller<'_> {
    async fn lead(&self, term: Shutdown) {
        for chart in self.charts.all() {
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

    /// Returns when to look again.
    async fn reconcile(&self, key: &Key) -> Option<Duration> {
        self.charts.get(key)?;
        // By a cache that lags, a deleted chart would be installed again, or its successor uninstalled.
        let path = api::path("helm.cattle.io/v1", "helmcharts", &key.namespace, &key.name);
        let live = self.api.get(&path).await;
        let live =
            live.inspect_err(|error| tracing::warn!(path, %error, "cannot read a HelmChart"));
        let Ok(Some(object)) = live else { return Some(POLL_IDLE) };
        if !is_ours(&object) && object["metadata"]["deletionTimestamp"].is_null() {
            return None;
        }
        let outcome = async {
            // Not from a cache: one that lags would have the chart installed without these values.
            let path =
                api::path("helm.cattle.io/v1", "helmchartconfigs", &key.namespace, &key.name);
            let config = self.api.get(&path).await?.unwrap_or_default();
            let chart = Chart { object: &object, config: &config["spec"] };
            Release { api: self.api, around: &self.around, chart }.reconcile().await
        };
        let outcome = outcome
            .await
            .inspect_err(|error| tracing::debug!(%key, error, "a HelmChart has failed"));
        Some(if outcome == Ok(Progress::Running) { POLL_RUNNING } else { POLL_IDLE })
    }
}

/// One that is deleted after it has ceased to be ours only loses the finalizer.
fn is_ours(chart: &Value) -> bool {
    let notes = &chart["metadata"]["annotations"];
    notes[UNMANAGED].is_null() && notes[MANAGED_BY].as_str().is_none_or(|it| it == MANAGER)
}
