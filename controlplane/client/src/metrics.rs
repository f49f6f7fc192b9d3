//! Metrics of work queues, caches and leader election.
//!
//! Those that kube-prometheus reads are in the controller manager's registry, and the others in
//! Prometheus' default registry, which is the API server's.

use std::sync::LazyLock;
use std::time::Duration;

use kijabi_common::metrics::Component::{ApiServer, Controllers};
use kijabi_common::metrics::exponential;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

static ADDS: LazyLock<IntCounterVec> =
    LazyLock::new(|| Controllers.counter("workqueue_adds_total", "Keys queued.", &["name"]));
static DEPTH: LazyLock<IntGaugeVec> =
    LazyLock::new(|| Controllers.gauge("workqueue_depth", "Keys that wait.", &["name"]));
static WAITS: LazyLock<HistogramVec> = LazyLock::new(|| {
    durations("workqueue_queue_duration_seconds", "How long a key waited for a worker.")
});
static PASSES: LazyLock<HistogramVec> =
    LazyLock::new(|| durations("workqueue_work_duration_seconds", "Time to reconcile a key."));

fn durations(name: &str, help: &str) -> HistogramVec {
    Controllers.histogram(name, help, &["name"], &exponential(1e-8, 10.0, 10))
}

/// The metrics of one work queue.
#[derive(Debug)]
pub(crate) struct QueueMeters {
    adds: IntCounter,
    depth: IntGauge,
    waits: Histogram,
}

impl QueueMeters {
    pub(crate) fn of(name: &str) -> Self {
        Self {
            adds: ADDS.with_label_values(&[name]),
            depth: DEPTH.with_label_values(&[name]),
            waits: WAITS.with_label_values(&[name]),
        }
    }

    pub(crate) fn added(&self) {
        self.adds.inc();
        self.depth.inc();
    }

    /// Subtracts the keys left in a dropped queue.
    pub(crate) fn abandoned(&self, keys: usize) {
        self.depth.sub(keys as i64);
    }

    pub(crate) fn taken(&self, waited: Duration) {
        self.depth.dec();
        self.waits.observe(waited.as_secs_f64());
    }
}

/// Records the duration of one sync from the queue `name`.
pub fn worked(name: &str, took: Duration) {
    PASSES.with_label_values(&[name]).observe(took.as_secs_f64());
}

static RETRIES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    ApiServer.counter("workqueue_retries_total", "Keys that failed and are tried again.", &["name"])
});

static OBJECTS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let about = "Objects that a component's cache holds.";
    ApiServer.gauge("kijabi_client_cache_objects", about, &["name"])
});

static LEADER: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let about = "1 while this process holds the Lease.";
    ApiServer.gauge("leader_election_master_status", about, &["name"])
});

static UNDECODABLE: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let about = "Versions of objects that a watch skipped because they could not be decoded.";
    ApiServer.counter("kijabi_client_undecodable_objects_total", about, &["name"])
});

pub(crate) fn undecodable(watch: &str) {
    UNDECODABLE.with_label_values(&[watch]).inc();
}

pub(crate) fn leads(lease: &str, is_leader: bool) {
    LEADER.with_label_values(&[lease]).set(is_leader.into());
}

/// A gauge of the objects in a cache, reset when dropped.
#[derive(Debug)]
pub struct Held(IntGauge);

impl Held {
    /// The gauge of the cache `name`.
    pub fn by(name: &str) -> Self {
        Self(OBJECTS.with_label_values(&[name]))
    }

    /// Sets the current count.
    pub fn set(&self, count: usize) {
        self.0.set(i64::try_from(count).unwrap_or(i64::MAX));
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.set(0);
    }
}

/// Counts a failure of a key of the queue `name`.
pub fn retried(name: &str) {
    RETRIES.with_label_values(&[name]).inc();
}

/// How many failures were counted.
pub fn retries(name: &str) -> u64 {
    RETRIES.with_label_values(&[name]).get()
}
