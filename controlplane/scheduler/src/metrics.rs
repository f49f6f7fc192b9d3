//! The scheduler's metrics, under kube-scheduler's names, in the default registry.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus::{
    Histogram, IntCounterVec, IntGaugeVec, register_histogram, register_int_counter_vec,
    register_int_gauge_vec,
};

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

/// `result` is `scheduled`, `unschedulable` or `error`.
pub(crate) fn attempted(profile: &str, result: &str) {
    ATTEMPTS.with_label_values(&[profile, result]).inc();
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
