//! Exponential backoff with jitter.

use std::ops::Range;
use std::time::Duration;

/// A delay that doubles from `min` to `max`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The wait after the first failure.
    pub min: Duration,
    /// The longest wait, before jitter.
    pub max: Duration,
}

impl Backoff {
    /// The delay after `earlier` previous failures, without jitter.
    pub fn exact(self, earlier: u32) -> Duration {
        self.min.saturating_mul(1 << earlier.min(31)).min(self.max)
    }

    /// The delay with up to 25% jitter either way, so that clients do not retry in step.
    pub fn jittered(self, earlier: u32) -> Duration {
        jitter(self.exact(earlier), 0.75..1.25)
    }

    /// The wait that follows one of length `last`, without jitter.
    pub fn after(self, last: Duration) -> Duration {
        last.saturating_mul(2).min(self.max)
    }

    /// Begins a series of retries.
    pub fn retries(self) -> Retries {
        Retries { backoff: self, failures: 0 }
    }
}

/// Counts the consecutive failures of one retry loop.
#[derive(Clone, Copy, Debug)]
pub struct Retries {
    backoff: Backoff,
    failures: u32,
}

impl Retries {
    /// Counts a failure and returns how long to wait, with jitter.
    pub fn failed(&mut self) -> Duration {
        let wait = self.backoff.jittered(self.failures);
        self.failures = self.failures.saturating_add(1);
        wait
    }

    /// Resets the delay to its minimum.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// `wait` times a random factor from `factors`.
pub fn jitter(wait: Duration, factors: Range<f64>) -> Duration {
    wait.mul_f64(factors.start + (factors.end - factors.start) * crate::rng::unit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_bound() {
        let backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(5) };
        let waits = [0, 1, 2, 3, u32::MAX].map(|earlier| backoff.exact(earlier).as_secs());
        assert_eq!(waits, [1, 2, 4, 5, 5]);
        assert!((3_000..=5_000).contains(&backoff.jittered(2).as_millis()));
        assert_eq!([2, 4].map(|last| backoff.after(Duration::from_secs(last)).as_secs()), [4, 5]);
    }

    #[test]
    fn retries_wait_longer_until_they_are_reset() {
        let backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(5) };
        let mut retries = backoff.retries();
        assert!(retries.failed() < retries.failed());
        retries.reset();
        assert!((750..=1_250).contains(&retries.failed().as_millis()));
    }
}
