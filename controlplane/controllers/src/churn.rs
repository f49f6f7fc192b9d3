//! Limits how fast an owner replaces its pods.
//!
//! Differs from Kubernetes: there, the client's rate limit slows all owners of a kind alike. Here a
//! rollout runs at full speed, and only an owner whose pods keep disappearing is slowed down: because
//! a node rejects them, or because another controller deletes or relabels them.

use std::time::Duration;

use kijabi_common::clock::Instant;

/// An owner may create each of its pods this often, plus `SPARE` more, without delay.
const ROUNDS: f64 = 3.0;
const SPARE: f64 = 20.0;
/// After that, one pod a second, plus each of its pods once in this many seconds.
const ROUND_SECONDS: f64 = 60.0;

/// A leaky bucket of the pods created for one generation of an owner.
#[derive(Debug, Default)]
pub(crate) struct Churn {
    generation: Option<i64>,
    level: f64,
    drained: Option<Instant>,
}

impl Churn {
    pub(crate) fn created(&mut self) {
        self.level += 1.0;
    }

    /// How long an owner of `replicas` pods has to wait. A change of its spec ends the wait.
    pub(crate) fn delay(
        &mut self,
        generation: Option<i64>,
        replicas: usize,
        now: Instant,
    ) -> Option<Duration> {
        if self.generation != generation {
            *self = Self { generation, ..Self::default() };
        }
        let per_second = 1.0 + replicas as f64 / ROUND_SECONDS;
        let passed = now - self.drained.replace(now).unwrap_or(now);
        // The replicas of a DaemonSet can fall without a new generation.
        let allowed = ROUNDS * replicas as f64 + SPARE;
        self.level = (self.level - passed.as_secs_f64() * per_second)
            .clamp(0.0, allowed + per_second * ROUND_SECONDS);
        (self.level > allowed).then(|| {
            Duration::from_secs_f64((self.level - allowed) / per_second)
                .max(Duration::from_millis(10))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_replacement_slows_down_until_the_spec_changes() {
        let (mut churn, start) = (Churn::default(), kijabi_common::clock::now());
        let mut now = start;
        for created in 0..146 {
            while let Some(delay) = churn.delay(Some(1), 1, now) {
                now += delay;
            }
            assert_eq!(now == start, created <= 23);
            churn.created();
        }
        assert!((119..=121).contains(&(now - start).as_secs()), "{:?}", now - start);
        assert_eq!(churn.delay(Some(2), 1, now), None);
    }
}
