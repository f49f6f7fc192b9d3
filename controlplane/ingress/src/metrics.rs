//! The controller's metrics, in Prometheus' default registry. An Ingress's series are removed with it.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use http::StatusCode;
use kijabi_client::Key;
use kijabi_common::metrics::Component::ApiServer;
use kijabi_common::metrics::register;
use parking_lot::Mutex;
use prometheus::{
    DEFAULT_BUCKETS, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    default_registry,
};

static REQUESTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Requests answered. The cause is empty unless the controller itself gave an error.";
    let labels = ["namespace", "ingress", "status", "cause"];
    ApiServer.counter("kijabi_ingress_requests_total", help, &labels)
});
static DURATIONS: LazyLock<HistogramVec> = LazyLock::new(|| {
    let name = "kijabi_ingress_request_duration_seconds";
    let help = "Time from a request's head to its response's head.";
    ApiServer.histogram(name, help, &["namespace", "ingress"], DEFAULT_BUCKETS)
});
static PROBLEMS: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    let help = "Current warnings of an Ingress, by reason.";
    ApiServer.gauge("kijabi_ingress_problems", help, &["namespace", "ingress", "reason"])
});
pub(crate) static CONNECTIONS: LazyLock<IntGauge> = LazyLock::new(|| {
    let gauge = IntGauge::new("kijabi_ingress_connections", "Open connections of clients.");
    register(default_registry(), gauge)
});
pub(crate) static CONNECTIONS_REFUSED: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "Connections closed at once because the client had its share.";
    register(default_registry(), IntCounter::new("kijabi_ingress_connections_refused_total", help))
});

/// Replaces the current problems with these, each an Ingress and a reason.
pub(crate) fn set_problems<'a>(problems: impl Iterator<Item = (&'a Key, &'a str)>) {
    LazyLock::force(&CONNECTIONS_REFUSED);
    PROBLEMS.reset();
    for (key, reason) in problems {
        PROBLEMS.with_label_values(&[key.namespace.as_str(), key.name.as_str(), reason]).inc();
    }
}

/// Counts the requests of one Ingress.
#[derive(Debug)]
pub(crate) struct Meter {
    key: Key,
    seen: Mutex<BTreeSet<(StatusCode, &'static str)>>,
}

impl Meter {
    pub(crate) fn new(key: Key) -> Arc<Self> {
        Arc::new(Self { key, seen: Mutex::default() })
    }

    pub(crate) fn count(&self, status: StatusCode, cause: &'static str, took: Duration) {
        let (namespace, name) = (self.key.namespace.as_str(), self.key.name.as_str());
        self.seen.lock().insert((status, cause));
        REQUESTS.with_label_values(&[namespace, name, status.as_str(), cause]).inc();
        DURATIONS.with_label_values(&[namespace, name]).observe(took.as_secs_f64());
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        let (namespace, name) = (self.key.namespace.as_str(), self.key.name.as_str());
        // The only error is that there is no such series.
        for (status, cause) in &*self.seen.get_mut() {
            let _ = REQUESTS.remove_label_values(&[namespace, name, status.as_str(), cause]);
        }
        let _ = DURATIONS.remove_label_values(&[namespace, name]);
    }
}
