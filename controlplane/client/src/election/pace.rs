//! Adapts the Lease duration to renewal latency: short while renewals are fast, so that failover is
//! quick, and up to client-go's 15 s while they are slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use tokio::sync::watch;

use super::{LEASE_DURATION, RETRY_PERIOD};

/// A Lease has to outlast two renewals, its own and the next. The rest is headroom.
const LATENCY_FACTOR: u32 = 5;
const LATENCY_HALF_LIFE: Duration = Duration::from_secs(20);

/// The timing of one election. The default is client-go's.
#[derive(Clone, Debug)]
pub struct Pace {
    shortest: Duration,
    period: Duration,
    is_quick: Arc<AtomicBool>,
    pub(super) expiry: watch::Sender<Instant>,
}

impl Default for Pace {
    fn default() -> Self {
        Self::new(LEASE_DURATION, RETRY_PERIOD, Arc::default())
    }
}

impl Pace {
    /// While `is_quick` is set, the Lease is renewed each `period` and lasts `shortest` or more.
    pub fn new(shortest: Duration, period: Duration, is_quick: Arc<AtomicBool>) -> Self {
        Self { shortest, period, is_quick, expiry: watch::Sender::new(clock::now()) }
    }

    /// For the holder: the time before which no other candidate takes the Lease.
    pub fn expiry(&self) -> watch::Receiver<Instant> {
        self.expiry.subscribe()
    }

    pub(super) fn is_quick(&self) -> bool {
        self.is_quick.load(Ordering::Relaxed)
    }

    /// When the renewal after one that was sent at `sent` is due.
    pub(super) fn next_renewal(&self, sent: Instant) -> Instant {
        let now = clock::now();
        if self.is_quick() { now.max(sent + self.period) } else { now + RETRY_PERIOD }
    }

    /// The wait after an unsuccessful attempt.
    pub(super) fn retry(&self) -> Duration {
        if self.is_quick() { self.period / 2 } else { RETRY_PERIOD }
    }

    pub(super) fn duration(&self, latency: &Latency) -> Duration {
        if !self.is_quick() {
            return LEASE_DURATION;
        }
        (self.period + latency.peak() * LATENCY_FACTOR).max(self.shortest).min(LEASE_DURATION)
    }
}

/// The decaying maximum of the time that renewals take.
#[derive(Debug, Default)]
pub(super) struct Latency(Option<(Duration, Instant)>);

impl Latency {
    pub(super) fn note(&mut self, took: Duration) {
        self.0 = Some((took.max(self.peak()), clock::now()));
    }

    fn peak(&self) -> Duration {
        let Some((peak, at)) = self.0 else { return Duration::ZERO };
        peak.mul_f64(0.5_f64.powf(at.elapsed().div_duration_f64(LATENCY_HALF_LIFE)))
    }
}
