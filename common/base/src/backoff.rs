//! Exponential backoff with jitter.

use std::time::Duration;

/// Waits that double from `min` to `max`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The wait after the first failure.
    pub min: Duration,
    /// The longest wait, before jitter.
    pub max: Duration,
}

impl Backoff {
    /// The wait after a failure that `earlier` others preceded, without jitter.
    pub fn exact(self, earlier: u32) -> Duration {
        self.min.saturating_mul(1 << earlier.min(31)).min(self.max)
    }

    /// The same, up to a quarter shorter or longer, so that clients do not retry in step.
    pub fn jittered(self, earlier: u32) -> Duration {
        self.exact(earlier).mul_f64(0.75 + 0.5 * crate::rng::unit())
    }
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
    }
}
