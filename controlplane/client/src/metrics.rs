//! Figures of the controllers' queues and caches.
//!
//! Owns: the metrics, one set a process, in Prometheus' default registry. Must not know: who reads
//! them; in `kijabi up` that is the API server's `/metrics`.

use std::sync::LazyLock;

use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Opts};

static RETRIES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let about = Opts::new("workqueue_retries_total", "Keys that failed and are tried again.");
    let counter = IntCounterVec::new(about, &["name"]).expect("name and label are well-formed");
    prometheus::register(Box::new(counter.clone())).expect("nobody else uses this name");
    counter
});

static OBJECTS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let about = Opts::new("kijabi_client_cache_objects", "Objects that a component's cache holds.");
    let gauge = IntGaugeVec::new(about, &["name"]).expect("name and label are well-formed");
    prometheus::register(Box::new(gauge.clone())).expect("nobody else uses this name");
    gauge
});

static LEADER: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let about = Opts::new("leader_election_master_status", "1 while this process holds the Lease.");
    let gauge = IntGaugeVec::new(about, &["name"]).expect("name and label are well-formed");
    prometheus::register(Box::new(gauge.clone())).expect("nobody else uses this name");
    gauge
});

static UNDECODABLE: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let about = "Versions of objects that a watch skipped because they could not be decoded.";
    prometheus::register_int_counter_vec!(
        "kijabi_client_undecodable_objects_total",
        about,
        &["name"]
    )
    .expect("the name is well-formed and registered once")
});

pub(crate) fn undecodable(watch: &str) {
    UNDECODABLE.with_label_values(&[watch]).inc();
}

pub(crate) fn leads(lease: &str, is_leader: bool) {
    LEADER.with_label_values(&[lease]).set(is_leader.into());
}

/// How many objects something that follows the API holds; none when it is dropped.
#[derive(Debug)]
pub struct Held(IntGauge);

impl Held {
    /// The objects of the cache `name`.
    pub fn by(name: &str) -> Self {
        Self(OBJECTS.with_label_values(&[name]))
    }

    /// There are so many now.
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
