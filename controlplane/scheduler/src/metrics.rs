//! The scheduler's metrics, under kube-scheduler's names. Those in the default registry are also served
//! by an API server in the same process.

use std::sync::LazyLock;
use std::time::Duration;

use kijabi_common::metrics::Component::Scheduler;
use kijabi_common::metrics::exponential;
use prometheus::{
    Histogram, HistogramVec, IntCounterVec, IntGaugeVec, register_histogram,
    register_int_counter_vec, register_int_gauge_vec,
};

use crate::queue::Attempt;

const UNIQUE: &str = "the metric is well-formed and registered once";

static ATTEMPTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!(
        "scheduler_schedule_attempts_total",
        "Scheduling attempts by result.",
        &["profile", "result"]
    )
    .expect(UNIQUE)
});
static PENDING: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    register_int_gauge_vec!("scheduler_pending_pods", "Pods by queue.", &["queue"]).expect(UNIQUE)
});
static ALGORITHM: LazyLock<Histogram> = LazyLock::new(|| {
    let buckets: Vec<f64> = (0..15).map(|power| 0.001 * f64::from(1 << power)).collect();
    register_histogram!(
        "scheduler_scheduling_algorithm_duration_seconds",
        "Time to choose a node.",
        buckets
    )
    .expect(UNIQUE)
});

static ATTEMPT_DURATIONS: LazyLock<HistogramVec> = LazyLock::new(|| {
    Scheduler.histogram(
        "scheduler_scheduling_attempt_duration_seconds",
        "Duration of a scheduling attempt, with its binding.",
        &["profile", "result"],
        &exponential(0.001, 2.0, 15),
    )
});
static POD_DURATIONS: LazyLock<HistogramVec> = LazyLock::new(|| {
    Scheduler.histogram(
        "scheduler_pod_scheduling_sli_duration_seconds",
        "Time from a pod's first scheduling attempt to its binding.",
        &["attempts"],
        &exponential(0.01, 2.0, 20),
    )
});

/// `result` is `scheduled`, `unschedulable` or `error`.
pub(crate) fn attempted(profile: &str, result: &str, attempt: Attempt) {
    ATTEMPTS.with_label_values(&[profile, result]).inc();
    let took = attempt.began.elapsed().as_secs_f64();
    ATTEMPT_DURATIONS.with_label_values(&[profile, result]).observe(took);
    if result == "scheduled" {
        let attempts = if attempt.number < 15 { attempt.number.to_string() } else { "15+".into() };
        let took = attempt.first_began.elapsed().as_secs_f64();
        POD_DURATIONS.with_label_values(&[attempts]).observe(took);
    }
}

pub(crate) fn decided(took: Duration) {
    ALGORITHM.observe(took.as_secs_f64());
}

pub(crate) fn pending((active, backoff, unschedulable): (usize, usize, usize)) {
    for (queue, pods) in
        [("active", active), ("backoff", backoff), ("unschedulable", unschedulable)]
    {
        PENDING.with_label_values(&[queue]).set(pods as i64);
    }
}
