//! Exponential back-off for container restarts and image pulls.
//!
//! As in the kubelet, the first retry is immediate, and the ten-second delay applies from the next
//! failure. Exit times come from the wall clock, which may be set back, so implausibly distant
//! deadlines are ignored.

use std::time::Duration;

use kijabi_common::backoff;

use crate::limits::{BACKOFF_FIRST, BACKOFF_MAX, BACKOFF_RESET_AFTER};

const WAITS: backoff::Backoff = backoff::Backoff { min: BACKOFF_FIRST, max: BACKOFF_MAX };

/// Milliseconds since the epoch, as the wall clock shows them.
pub type Millis = i64;

/// The back-off of one container or image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backoff {
    /// The current delay and when it was set.
    current: Option<(Duration, Millis)>,
}

impl Backoff {
    /// The time left to wait after a failure at `failed_at`, if any.
    pub(crate) fn remaining(&self, failed_at: Millis, now: Millis) -> Option<Duration> {
        let (wait, _) = self.current.filter(|(_, set)| !expired(*set, failed_at))?;
        let end = failed_at + wait.as_millis() as i64;
        left(end, now).filter(|_| failed_at <= now)
    }

    /// The full current delay, for messages.
    pub fn wait(&self) -> Duration {
        self.current.map_or(BACKOFF_FIRST, |(wait, _)| wait)
    }

    /// Shortens the present wait to at most `max`.
    pub(crate) fn cap(&mut self, max: Duration) {
        self.current = self.current.map(|(wait, set)| (wait.min(max), set));
    }

    /// Records a retry after a failure at `failed_at`.
    pub(crate) fn tried(&mut self, failed_at: Millis, now: Millis) {
        let wait = match self.current.filter(|(_, set)| !expired(*set, failed_at)) {
            Some((wait, _)) => WAITS.after(wait),
            None => BACKOFF_FIRST,
        };
        self.current = Some((wait, now));
    }
}

/// How long it is until `at`; none if that is over, or further off than any wait.
pub(crate) fn left(at: Millis, now: Millis) -> Option<Duration> {
    let left = Duration::from_millis(u64::try_from(at - now).ok()?);
    (left > Duration::ZERO && left <= BACKOFF_MAX).then_some(left)
}

/// Whether the attempt at `set` lasted long enough to reset the back-off.
fn expired(set: Millis, failed_at: Millis) -> bool {
    failed_at - set > BACKOFF_RESET_AFTER.as_millis() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_from_ten_seconds_to_five_minutes() {
        let mut backoff = Backoff::default();
        let mut now = 0;
        assert_eq!(backoff.remaining(now, now), None, "the first retry is immediate");
        for expected in [10, 20, 40, 80, 160, 300, 300] {
            backoff.tried(now, now);
            assert_eq!(backoff.wait(), Duration::from_secs(expected));
            now += 1_000;
            assert_eq!(
                backoff.remaining(now, now + 1_000),
                Some(Duration::from_secs(expected - 1)),
                "counted from the failure"
            );
            now += expected as i64 * 1_000;
        }
    }

    #[test]
    fn a_clock_that_was_set_back_makes_no_wait_longer() {
        let (mut backoff, now) = (Backoff::default(), 3_600_000);
        backoff.tried(now, now);
        assert_eq!(backoff.remaining(now, now - 600_000), None);
        assert_eq!(left(now + 10_000, now), Some(Duration::from_secs(10)));
        assert_eq!(left(now + 10_000, now - 600_000), None);
        assert_eq!(left(now, now), None);
    }

    #[test]
    fn backoff_resets_after_ten_minutes() {
        let mut backoff = Backoff::default();
        backoff.tried(0, 0);
        backoff.tried(1_000, 11_000);
        assert_eq!(backoff.wait(), Duration::from_secs(20));
        let much_later = 11_000 + 600_001;
        assert_eq!(backoff.remaining(much_later, much_later), None);
        backoff.tried(much_later, much_later);
        assert_eq!(backoff.wait(), Duration::from_secs(10));
    }

    #[test]
    fn durations_print_as_go_prints_them() {
        for (seconds, text) in [(10, "10s"), (80, "1m20s"), (300, "5m0s"), (3_600, "1h0m0s")] {
            assert_eq!(kijabi_duration::format(Duration::from_secs(seconds)), text);
        }
    }
}
