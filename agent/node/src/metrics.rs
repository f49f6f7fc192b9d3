//! The kubelet's metrics that are counted as things happen. `server/introspection.rs` adds those that
//! are looked up for a scrape.

use std::sync::LazyLock;
use std::time::Duration;

use kijabi_common::metrics::Component::Kubelet;
use kijabi_common::metrics::exponential;
use prometheus::{DEFAULT_BUCKETS, HistogramVec, IntCounterVec};

const OPERATION: &[&str] = &["operation_type"];
const NONE: &[&str] = &[];
const START_BOUNDS: &[f64] = &[
    0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0,
    300.0, 360.0, 480.0, 600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
];
const STORAGE_BOUNDS: &[f64] =
    &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];

struct Metrics {
    calls: IntCounterVec,
    call_errors: IntCounterVec,
    call_durations: HistogramVec,
    relist_durations: HistogramVec,
    relist_intervals: HistogramVec,
    syncs: HistogramVec,
    starts: HistogramVec,
    cgroups: HistogramVec,
    storage: HistogramVec,
    evictions: IntCounterVec,
    terminations: IntCounterVec,
}

static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let usual = |name, help, labels| Kubelet.histogram(name, help, labels, DEFAULT_BUCKETS);
    Metrics {
        calls: Kubelet.counter("kubelet_runtime_operations_total", "CRI calls.", OPERATION),
        call_errors: Kubelet.counter(
            "kubelet_runtime_operations_errors_total",
            "CRI calls that failed.",
            OPERATION,
        ),
        call_durations: Kubelet.histogram(
            "kubelet_runtime_operations_duration_seconds",
            "Duration of CRI calls.",
            OPERATION,
            &exponential(0.005, 2.5, 14),
        ),
        relist_durations: usual(
            "kubelet_pleg_relist_duration_seconds",
            "Time to list the runtime's pods.",
            NONE,
        ),
        relist_intervals: usual(
            "kubelet_pleg_relist_interval_seconds",
            "Time between two such lists.",
            NONE,
        ),
        syncs: usual("kubelet_pod_worker_duration_seconds", "Time to sync one pod.", OPERATION),
        starts: Kubelet.histogram(
            "kubelet_pod_start_duration_seconds",
            "Time from the first sight of a pod until it runs.",
            NONE,
            START_BOUNDS,
        ),
        cgroups: usual(
            "kubelet_cgroup_manager_duration_seconds",
            "Time to write a pod's or a QoS class's cgroup.",
            OPERATION,
        ),
        storage: Kubelet.histogram(
            "storage_operation_duration_seconds",
            "Time to set up or tear down a volume.",
            &["migrated", "operation_name", "status", "volume_plugin"],
            STORAGE_BOUNDS,
        ),
        evictions: Kubelet.counter("kubelet_evictions", "Pods evicted.", &["eviction_signal"]),
        terminations: Kubelet.counter(
            "kubelet_terminated_containers_total",
            "Runs of containers that have ended.",
            &["container_type", "exit_code", "reason"],
        ),
    }
});

pub(crate) fn runtime_called(operation: &str, took: Duration, has_failed: bool) {
    METRICS.calls.with_label_values(&[operation]).inc();
    METRICS.call_durations.with_label_values(&[operation]).observe(took.as_secs_f64());
    if has_failed {
        METRICS.call_errors.with_label_values(&[operation]).inc();
    }
}

pub(crate) fn relisted(took: Duration, since_last: Option<Duration>) {
    METRICS.relist_durations.with_label_values(NONE).observe(took.as_secs_f64());
    if let Some(interval) = since_last {
        METRICS.relist_intervals.with_label_values(NONE).observe(interval.as_secs_f64());
    }
}

/// `cause` is `create`, `update` or `sync`.
pub(crate) fn pod_synced(cause: &str, took: Duration) {
    METRICS.syncs.with_label_values(&[cause]).observe(took.as_secs_f64());
}

pub(crate) fn pod_started(took: Duration) {
    METRICS.starts.with_label_values(NONE).observe(took.as_secs_f64());
}

/// `kind` is `container`, `init_container` or `ephemeral_container`.
pub(crate) fn container_terminated(kind: &str, exit_code: i32, reason: &str) {
    METRICS.terminations.with_label_values(&[kind, &exit_code.to_string(), reason]).inc();
}

/// `operation` is `create` or `update`.
pub(crate) fn cgroup_written(operation: &str, took: Duration) {
    METRICS.cgroups.with_label_values(&[operation]).observe(took.as_secs_f64());
}

/// `operation` is `volume_mount` or `volume_unmount`.
pub(crate) fn volume_handled(operation: &str, plugin: &str, took: Duration, is_done: bool) {
    let status = if is_done { "success" } else { "fail-unknown" };
    let labels = ["false", operation, status, plugin];
    METRICS.storage.with_label_values(&labels).observe(took.as_secs_f64());
}

pub(crate) fn evicted(signal: &str) {
    METRICS.evictions.with_label_values(&[signal]).inc();
}
