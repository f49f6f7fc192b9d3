//! The `apiserver_flowcontrol_*` metrics.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus::{
    HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, register, register_histogram_vec,
};

const LABELS: [&str; 2] = ["flow_schema", "priority_level"];

/// If the name is already registered, the first collector stays.
fn registered<T: prometheus::core::Collector + Clone + 'static>(made: &T) {
    if let Err(error) = register(Box::new(made.clone())) {
        tracing::debug!(%error, "a metric is not shown");
    }
}

fn counter(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    let made = IntCounterVec::new(Opts::new(name, help), labels).expect("the name is valid");
    registered(&made);
    made
}

fn gauge(name: &str, help: &str) -> IntGaugeVec {
    let opts = Opts::new(name, help);
    let made = IntGaugeVec::new(opts, &["priority_level"]).expect("the name is valid");
    registered(&made);
    made
}

static DISPATCHED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let name = "apiserver_flowcontrol_dispatched_requests_total";
    counter(name, "Requests that got their seats.", &LABELS)
});

static REJECTED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let name = "apiserver_flowcontrol_rejected_requests_total";
    counter(name, "Requests that got no seats.", &[&LABELS[..], &["reason"]].concat())
});

static WAITED: LazyLock<HistogramVec> = LazyLock::new(|| {
    let name = "apiserver_flowcontrol_request_wait_duration_seconds";
    let buckets = vec![0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
    let opts = HistogramOpts::new(name, "How long requests waited for their seats.");
    register_histogram_vec!(opts.buckets(buckets), &LABELS).expect("the name is valid and new")
});

static NOMINAL: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauge("apiserver_flowcontrol_nominal_limit_seats", "Seats of a level by its shares.")
});

static CURRENT: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauge("apiserver_flowcontrol_current_limit_seats", "Seats that a level has for now.")
});

static TAKEN: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauge("apiserver_flowcontrol_current_executing_seats", "Seats that are taken.")
});

static WAITING: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauge("apiserver_flowcontrol_current_inqueue_requests", "Requests that wait for seats.")
});

pub(super) fn dispatched(schema: &str, level: &str, waited: Duration) {
    DISPATCHED.with_label_values(&[schema, level]).inc();
    WAITED.with_label_values(&[schema, level]).observe(waited.as_secs_f64());
}

pub(super) fn rejected(schema: &str, level: &str, reason: &str) {
    REJECTED.with_label_values(&[schema, level, reason]).inc();
}

/// Sets the gauges from each level's name, nominal limit, and current limit, used seats and queued
/// requests.
pub(super) fn show<'a>(levels: impl Iterator<Item = (&'a str, usize, (usize, usize, usize))>) {
    let all = [&NOMINAL, &CURRENT, &TAKEN, &WAITING];
    for gauge in all {
        gauge.reset();
    }
    for (name, nominal, (seats, taken, waiting)) in levels {
        for (gauge, number) in all.iter().zip([nominal, seats, taken, waiting]) {
            gauge.with_label_values(&[name]).set(i64::try_from(number).unwrap_or(i64::MAX));
        }
    }
}
