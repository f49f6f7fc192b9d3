//! Latency histograms and percentiles.
//!
//! Clients share a few shards: one lock would be contended, and a histogram for each of thousands
//! of clients would take gigabytes.

use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;

const SHARDS: usize = 16;
/// The highest trackable latency, in microseconds; longer ones count as this.
const MICROS_MAX: u64 = 120_000_000;

/// Where latencies are recorded.
#[derive(Debug)]
pub struct Latencies {
    shards: Vec<Mutex<Histogram<u64>>>,
}

/// Percentiles in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct Percentiles {
    /// Mean.
    pub mean: f64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub(crate) p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub(crate) p999: u64,
    /// The slowest.
    pub max: u64,
}

impl Default for Latencies {
    fn default() -> Self {
        Self::new()
    }
}

impl Latencies {
    /// Without any measurement.
    pub fn new() -> Self {
        let shard = || Mutex::new(Histogram::new_with_max(MICROS_MAX, 3).expect("valid bounds"));
        Self { shards: (0..SHARDS).map(|_| shard()).collect() }
    }

    /// Records one latency; different `client`s rarely contend for a shard.
    pub fn record(&self, client: usize, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1);
        self.shards[client % SHARDS].lock().saturating_record(micros);
    }

    /// The merged histogram.
    pub(super) fn all(&self) -> Histogram<u64> {
        let mut all: Histogram<u64> = Histogram::new_with_max(MICROS_MAX, 3).expect("valid bounds");
        for shard in &self.shards {
            all.add(&*shard.lock()).expect("the same bounds");
        }
        all
    }

    /// The percentiles over all shards.
    pub fn percentiles(&self) -> Percentiles {
        let all = self.all();
        if all.is_empty() {
            return Percentiles::default();
        }
        let at = |quantile| all.value_at_quantile(quantile);
        Percentiles {
            mean: all.mean(),
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: all.max(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_over_all_clients() {
        let latencies = Latencies::new();
        assert_eq!(latencies.percentiles(), Percentiles::default());
        for client in 0..1_000 {
            latencies.record(client, Duration::from_micros(client as u64 + 1));
        }
        let seen = latencies.percentiles();
        assert_eq!((seen.p50, seen.p90, seen.p99, seen.max), (500, 900, 990, 1_000));
        latencies.record(0, Duration::from_secs(1_000));
        assert!(latencies.percentiles().max >= 119_000_000);
    }
}
