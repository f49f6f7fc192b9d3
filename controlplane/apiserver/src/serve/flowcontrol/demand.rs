//! A priority level's seat demand, for borrowing: the high watermark of each period, and a smoothed
//! value that decays slowly after a burst.

use kijabi_common::clock::Instant;

/// The fraction of smoothed demand that remains after an idle period.
const SMOOTHING: f64 = 0.977;

/// The demand of one level.
#[derive(Debug)]
pub(super) struct Demand {
    now: usize,
    since: Instant,
    seconds: f64,
    sum: f64,
    sum_of_squares: f64,
    most: usize,
    smoothed: f64,
}

/// The demand of a period.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct DemandStats {
    /// The high watermark.
    pub(super) most: usize,
    /// Mean plus standard deviation, smoothed over earlier periods.
    pub(super) smoothed: f64,
}

impl Demand {
    pub(super) fn new(at: Instant) -> Self {
        let (sum, sum_of_squares) = (0.0, 0.0);
        Self { now: 0, since: at, seconds: 0.0, sum, sum_of_squares, most: 0, smoothed: 0.0 }
    }

    /// Records that the demand is `seats` from `at` on.
    pub(super) fn set(&mut self, seats: usize, at: Instant) {
        let seconds = at.duration_since(self.since).as_secs_f64();
        let value = self.now as f64;
        self.seconds += seconds;
        self.sum += value * seconds;
        self.sum_of_squares += value * value * seconds;
        (self.now, self.since) = (seats, at);
        self.most = self.most.max(seats);
    }

    /// Ends a period.
    pub(super) fn take(&mut self, at: Instant) -> DemandStats {
        self.set(self.now, at);
        let seconds = self.seconds.max(f64::MIN_POSITIVE);
        let mean = self.sum / seconds;
        let deviation = (self.sum_of_squares / seconds - mean * mean).max(0.0).sqrt();
        let envelope = mean + deviation;
        self.smoothed = envelope.max(SMOOTHING * self.smoothed + (1.0 - SMOOTHING) * envelope);
        let wanted = DemandStats { most: self.most, smoothed: self.smoothed };
        (self.seconds, self.sum, self.sum_of_squares, self.most) = (0.0, 0.0, 0.0, self.now);
        wanted
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kijabi_common::clock;

    use super::*;

    #[tokio::test]
    async fn a_burst_is_remembered_for_a_while() {
        let start = clock::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut demand = Demand::new(start);
        demand.set(10, at(0));
        demand.set(0, at(10));
        assert_eq!(demand.take(at(10)), DemandStats { most: 10, smoothed: 10.0 });
        let after = demand.take(at(20));
        assert_eq!(after.most, 0);
        assert!((after.smoothed - 9.77).abs() < 0.001, "{after:?}");
    }
}
