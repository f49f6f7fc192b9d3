//! Exponential backoff for failed daemon pods. Without it, a kubelet that rejects every pod would
//! cause a hot loop.

use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_common::backoff::Backoff;
use kijabi_common::clock::Instant;
use parking_lot::Mutex;

const FIRST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(15 * 60);

/// The set's uid and generation, and the node.
type BackoffKey = (String, i64, String);

/// The current delay and the time of the last failure.
#[derive(Debug, Default)]
pub(crate) struct FailedPodsBackoff(Mutex<BTreeMap<BackoffKey, (Duration, Instant)>>);

// === impl FailedPodsBackoff ===

impl FailedPodsBackoff {
    /// The time left before the failed pod may be replaced.
    pub(crate) fn wait(&self, place: &BackoffKey, now: Instant) -> Option<Duration> {
        let (wait, since) = *self.0.lock().get(place)?;
        wait.checked_sub(now.saturating_duration_since(since)).filter(|left| !left.is_zero())
    }

    /// Records the replacement of a failed pod.
    pub(crate) fn replaced(&self, place: BackoffKey, now: Instant) {
        let mut all = self.0.lock();
        // The backoff resets after a long time without failures.
        all.retain(|_, (_, since)| now.saturating_duration_since(*since) < LONGEST * 2);
        let backoff = Backoff { min: FIRST, max: LONGEST };
        let next = all.get(&place).map_or(backoff.min, |(wait, _)| backoff.after(*wait));
        all.insert(place, (next, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_doubles_the_wait() {
        let retries = FailedPodsBackoff::default();
        let place = |node: &str| ("uid".to_owned(), 1, node.to_owned());
        let mut now = kijabi_common::clock::now();
        assert_eq!(retries.wait(&place("a"), now), None);
        let mut waits = Vec::new();
        for _ in 0..12 {
            retries.replaced(place("a"), now);
            let wait = retries.wait(&place("a"), now).unwrap();
            waits.push(wait.as_secs());
            now += wait;
            assert_eq!(retries.wait(&place("a"), now), None);
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
        assert_eq!(retries.wait(&place("b"), now), None);
        now += LONGEST * 2;
        retries.replaced(place("a"), now);
        assert_eq!(retries.wait(&place("a"), now), Some(FIRST));
    }
}
