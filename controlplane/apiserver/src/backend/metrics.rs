//! Prometheus metrics, with kube-apiserver's names.
//!
//! Only known verbs and served resources become label values, so that a client cannot create
//! unbounded series.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use kijabi_common::metrics::Component::ApiServer;
use prometheus::core::{Collector as _, MetricVec, MetricVecBuilder};
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry,
};

use crate::base::request::RequestInfo;

/// Upper bounds of the request durations, upstream's.
const DURATION_BUCKETS: &[f64] = &[
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0,
    10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];

/// The remaining life of client certificates: half an hour to a year.
const CERTIFICATE_BUCKETS: &[f64] = &[
    0.0,
    1_800.0,
    3_600.0,
    7_200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];
/// Changes of the served kinds within this time share one pass over all series.
const PRUNE_AFTER: Duration = Duration::from_secs(5);
const REQUEST_LABELS: [&str; 6] = ["verb", "group", "version", "resource", "subresource", "scope"];

static SLI_DURATIONS: LazyLock<HistogramVec> = LazyLock::new(|| {
    let help =
        "How long answers took, less the time in webhooks and in the queues of flow control.";
    let name = "apiserver_request_sli_duration_seconds";
    ApiServer.histogram(name, help, &REQUEST_LABELS, &DURATION_BUCKETS[2..])
});
static CERTIFICATES: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "The remaining life of the certificate that a request was authenticated with.";
    let name = "apiserver_client_certificate_expiration_seconds";
    ApiServer.histogram(name, help, &[], CERTIFICATE_BUCKETS).with_label_values::<&str>(&[])
});
static UNAVAILABLE: LazyLock<(IntGaugeVec, IntCounterVec)> = LazyLock::new(|| {
    let name = "aggregator_unavailable_apiservice";
    let outages = "How often an APIService became unavailable.";
    (
        ApiServer.gauge(name, "1 while an APIService is unavailable.", &["name"]),
        ApiServer.counter(&format!("{name}_total"), outages, &["name", "reason"]),
    )
});

/// Counts a request with a client certificate that is valid for so many more seconds.
pub(crate) fn certificate_used(seconds_left: i64) {
    CERTIFICATES.observe(seconds_left as f64);
}

/// Sets the state of all APIServices: each name with the reason for which it is unavailable.
pub(crate) fn set_availability<'a>(services: impl Iterator<Item = (&'a str, Option<&'a str>)>) {
    let (gauge, outages) = &*UNAVAILABLE;
    let states: Vec<_> = services.map(|it| (it, gauge.with_label_values(&[it.0]).get())).collect();
    gauge.reset();
    for ((name, reason), before) in states {
        gauge.with_label_values(&[name]).set(reason.is_some().into());
        if let Some(reason) = reason.filter(|_| before == 0) {
            outages.with_label_values(&[name, reason]).inc();
        }
    }
}

/// One server's metrics.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    requests: IntCounterVec,
    durations: HistogramVec,
    in_flight: IntGaugeVec,
    long_running: IntGaugeVec,
    terminations: IntCounterVec,
    dropped: IntCounterVec,
    objects: IntGaugeVec,
    window: IntGaugeVec,
    /// The source of `objects` and `window`.
    kinds: Option<Arc<crate::backend::registry::Registry>>,
}

impl Metrics {
    /// Registers the metrics.
    pub(crate) fn new(version: &str) -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let counter = |name: &str, help: &str, labels: &[&str]| {
            let made = IntCounterVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(made.clone()))?;
            Ok::<_, prometheus::Error>(made)
        };
        let gauge = |name: &str, help: &str, labels: &[&str]| {
            let made = IntGaugeVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(made.clone()))?;
            Ok::<_, prometheus::Error>(made)
        };
        let common = REQUEST_LABELS;
        let requests = counter(
            "apiserver_request_total",
            "Requests by verb, resource, scope and answer code.",
            &[&common[..], &["code"]].concat(),
        )?;
        let terminations = counter(
            "apiserver_request_terminations_total",
            "Requests that the server ended in self-defense.",
            &[&common[..], &["code"]].concat(),
        )?;
        let dropped = counter(
            "apiserver_dropped_requests_total",
            "Requests refused because too many were in flight.",
            &["request_kind"],
        )?;
        let in_flight = gauge(
            "apiserver_current_inflight_requests",
            "Requests in flight by kind.",
            &["request_kind"],
        )?;
        let long_running =
            gauge("apiserver_longrunning_requests", "Watches and streams that are open.", &common)?;
        let objects = gauge(
            "apiserver_resource_objects",
            "Objects in the watch caches.",
            &["group", "resource"],
        )?;
        let window = gauge(
            "kijabi_watch_cache_events",
            "Past changes that the watch caches hold for watches that begin late.",
            &["group", "resource"],
        )?;
        let build = gauge("kubernetes_build_info", "Always 1.", &["git_version"])?;
        build.with_label_values(&[version]).set(1);
        let durations = HistogramVec::new(
            HistogramOpts::new(
                "apiserver_request_duration_seconds",
                "How long answers took, watches and streams apart.",
            )
            .buckets(DURATION_BUCKETS.to_vec()),
            &common,
        )?;
        registry.register(Box::new(durations.clone()))?;
        Ok(Self {
            registry,
            requests,
            durations,
            in_flight,
            long_running,
            terminations,
            dropped,
            objects,
            window,
            kinds: None,
        })
    }

    /// Shows the sizes of the caches of `kinds`, too.
    pub(crate) fn with_caches(self, kinds: Arc<crate::backend::registry::Registry>) -> Self {
        Self { kinds: Some(kinds), ..self }
    }

    /// Removes the series of custom resources whose definition has gone, until dropped.
    pub(crate) async fn prune(self: Arc<Self>) {
        let Some(kinds) = &self.kinds else { return };
        let mut changes = kinds.served();
        while changes.changed().await.is_ok() {
            tokio::time::sleep(PRUNE_AFTER).await;
            remove_unserved(&self.requests, kinds);
            remove_unserved(&self.terminations, kinds);
            remove_unserved(&self.long_running, kinds);
            remove_unserved(&self.durations, kinds);
            remove_unserved(&*SLI_DURATIONS, kinds);
        }
    }

    /// Counts a finished request.
    pub(crate) fn finished(&self, info: &RequestInfo, served: bool, code: u16, took: Duration) {
        let common = labels(info, served);
        let code = code.to_string();
        let with_code = [&common[..], &[code.as_str()]].concat();
        self.requests.with_label_values(&with_code).inc();
        if !info.is_long_running() {
            self.durations.with_label_values(&common).observe(took.as_secs_f64());
        }
    }

    /// Records a request's latency without the time in webhooks and queues.
    pub(crate) fn observe_sli(info: &RequestInfo, served: bool, took: Duration) {
        if !info.is_long_running() {
            SLI_DURATIONS.with_label_values(&labels(info, served)).observe(took.as_secs_f64());
        }
    }

    /// Counts a request that ran out of time.
    pub(crate) fn timed_out(&self, info: &RequestInfo, served: bool) {
        let with_code = [&labels(info, served)[..], &["504"]].concat();
        self.terminations.with_label_values(&with_code).inc();
    }

    /// Counts a request that the concurrency limit rejected.
    pub(crate) fn dropped(&self, kind: &str) {
        self.dropped.with_label_values(&[kind]).inc();
    }

    /// Sets how many requests of a kind are in flight.
    pub(crate) fn set_in_flight(&self, kind: &str, count: usize) {
        self.in_flight.with_label_values(&[kind]).set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Counts an open stream until the returned guard is dropped.
    pub(crate) fn open_stream(&self, info: &RequestInfo, served: bool) -> OpenStream {
        let gauge = self.long_running.with_label_values(&labels(info, served));
        gauge.inc();
        OpenStream(gauge)
    }

    /// All metrics in Prometheus' text format.
    pub(crate) fn render(&self) -> Vec<u8> {
        // Custom resources come and go.
        self.objects.reset();
        self.window.reset();
        for cache in self.kinds.iter().flat_map(|kinds| kinds.caches()) {
            let labels = [cache.kind().group, cache.kind().plural];
            let size = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
            self.objects.with_label_values(&labels).set(size(cache.len()));
            self.window.with_label_values(&labels).set(size(cache.window_len()));
        }
        let mut all = self.registry.gather();
        all.extend(ApiServer.gather());
        kijabi_common::metrics::text(&all).into_bytes()
    }
}

/// For series with the labels of [`REQUEST_LABELS`].
fn remove_unserved<T: MetricVecBuilder>(
    series: &MetricVec<T>,
    kinds: &crate::backend::registry::Registry,
) {
    let (families, served) = (series.collect(), kinds.catalogue());
    for one in families.iter().flat_map(|family| family.get_metric()) {
        let labels: HashMap<&str, &str> =
            one.get_label().iter().map(|it| (it.name(), it.value())).collect();
        let (group, version, resource) = (labels["group"], labels["version"], labels["resource"]);
        if !resource.is_empty() && served.lookup(group, version, resource).is_none() {
            // It fails only if the series is gone already.
            let _ = series.remove(&labels);
        }
    }
}

/// Counted as open while it lives.
#[derive(Debug)]
pub(crate) struct OpenStream(prometheus::IntGauge);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A request's label values. All unserved resources share one series per verb.
fn labels(info: &RequestInfo, served: bool) -> [&str; 6] {
    if !info.is_resource || !served {
        return [verb(info), "", "", "", "", ""];
    }
    let scope = if !info.name.is_empty() {
        "resource"
    } else if info.namespace.is_empty() {
        "cluster"
    } else {
        "namespace"
    };
    [verb(info), &info.api_group, &info.api_version, &info.resource, &info.subresource, scope]
}

/// The `verb` label that dashboards select by, which is not the verb of authorization.
// Differs from Kubernetes: server-side apply counts as PATCH, not APPLY.
fn verb(info: &RequestInfo) -> &'static str {
    match info.verb {
        "watch" => "WATCH",
        _ if info.is_long_running() => "CONNECT",
        "list" => "LIST",
        "get" => "GET",
        "create" | "post" => "POST",
        "update" | "put" => "PUT",
        "patch" => "PATCH",
        "delete" | "deletecollection" => "DELETE",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    #[test]
    fn requests_are_labelled_by_resource_only_if_it_is_served() {
        let metrics = Metrics::new("v1").unwrap();
        for (path, served) in [("/api/v1/namespaces/g/pods", true), ("/api/v1/evil", false)] {
            let info = RequestInfo::parse(&Method::GET, path, None).unwrap();
            metrics.finished(&info, served, 200, Duration::from_millis(1));
        }
        let text = String::from_utf8(metrics.render()).unwrap();
        assert!(text.contains(
            r#"apiserver_request_total{code="200",group="",resource="pods",scope="namespace",subresource="",verb="LIST",version="v1"} 1"#
        ), "{text}");
        assert!(!text.contains("evil"), "{text}");
    }
}
