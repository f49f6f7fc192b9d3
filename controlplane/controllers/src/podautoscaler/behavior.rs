//! Applies an autoscaler's stabilization windows and scaling policies. Without a `behavior`, the
//! highest recommendation of five minutes holds, and replicas at most double.

use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::time::millis_between;

/// The default scale-down window, in seconds.
const DOWNSCALE_STABILIZATION: i64 = 300;
/// The longest time that a behaviour can look back, in seconds.
const HISTORY: i64 = 3_600;

/// A timestamped replica count.
type Sample = (Timestamp, i32);

/// Recent recommendations and scale events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    recommended: Vec<Sample>,
    added: Vec<Sample>,
    removed: Vec<Sample>,
}

/// `minReplicas`, `maxReplicas` and the current replicas.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) least: i32,
    pub(super) most: i32,
    pub(super) present: i32,
}

/// A condition's reason and message.
pub(super) type Reason = (&'static str, &'static str);

/// A recommendation after stabilization and rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limited {
    pub(super) replicas: i32,
    /// For the condition `AbleToScale`.
    pub(super) able: Reason,
    /// For the condition `ScalingLimited`, and whether it holds.
    pub(super) bounded: (bool, Reason),
}

const READY: Reason = ("ReadyForNewScale", "recommended size matches current size");
const IN_RANGE: Reason = ("DesiredWithinRange", "the desired count is within the acceptable range");
const SCALE_UP_LIMIT: Reason =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const SCALE_DOWN_LIMIT: Reason = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);
const TOO_MANY: Reason =
    ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: Reason =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const SCALE_UP_STABILIZED: Reason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const SCALE_DOWN_STABILIZED: Reason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);

fn is_within(samples: &Sample, seconds: i64, now: Timestamp) -> bool {
    millis_between(samples.0, now) < seconds * 1_000
}

impl History {
    /// The initial replicas count as the first recommendation.
    pub(super) fn begin(&mut self, replicas: i32, now: Timestamp) {
        if self.recommended.is_empty() {
            self.recommended.push((now, replicas));
        }
        for samples in [&mut self.recommended, &mut self.added, &mut self.removed] {
            samples.retain(|one| is_within(one, HISTORY, now));
            // After the clock was set back, a window still lasts no longer than it says.
            for (at, _) in samples {
                *at = now.min(*at);
            }
        }
    }

    /// Records a scale event.
    pub(super) fn changed(&mut self, from: i32, to: i32, now: Timestamp) {
        let samples = if to > from { &mut self.added } else { &mut self.removed };
        samples.push((now, (to - from).abs()));
    }

    /// Brings a recommendation within what is allowed now, and remembers it.
    pub(super) fn limit(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        bounds: Bounds,
        wanted: i32,
        now: Timestamp,
    ) -> Limited {
        let up = behavior.and_then(|it| it.scale_up.as_ref());
        let down = behavior.and_then(|it| it.scale_down.as_ref());
        let stable = match behavior {
            None => self.highest(DOWNSCALE_STABILIZATION, wanted, now),
            Some(_) => self.stable(up, down, bounds.present, wanted, now),
        };
        self.recommended.push((now, wanted));
        let able = match behavior {
            _ if stable == wanted => READY,
            Some(_) if wanted >= bounds.present => SCALE_UP_STABILIZED,
            _ => SCALE_DOWN_STABILIZED,
        };
        let (replicas, why) = match behavior {
            None => without_behavior(bounds, stable),
            Some(_) => self.at_rate(up, down, bounds, stable, now),
        };
        Limited { replicas, able, bounded: (replicas != stable, why) }
    }

    fn highest(&self, seconds: i64, wanted: i32, now: Timestamp) -> i32 {
        let recent = self.recommended.iter().filter(|one| is_within(one, seconds, now));
        recent.map(|one| one.1).fold(wanted, i32::max)
    }

    /// Clamps `present` between the lowest recommendation in the scale-up window and the highest in
    /// the scale-down window.
    fn stable(
        &self,
        up: Option<&HPAScalingRules>,
        down: Option<&HPAScalingRules>,
        present: i32,
        wanted: i32,
        now: Timestamp,
    ) -> i32 {
        let window = |rules: Option<&HPAScalingRules>, default: i64| {
            rules.and_then(|it| it.stabilization_window_seconds).map_or(default, i64::from)
        };
        let recent = self.recommended.iter().filter(|one| is_within(one, window(up, 0), now));
        let lowest = recent.map(|one| one.1).fold(wanted, i32::min);
        let highest = self.highest(window(down, DOWNSCALE_STABILIZATION), wanted, now);
        present.max(lowest).min(highest)
    }

    /// Applies the scaling policies.
    fn at_rate(
        &self,
        up: Option<&HPAScalingRules>,
        down: Option<&HPAScalingRules>,
        bounds: Bounds,
        wanted: i32,
        now: Timestamp,
    ) -> (i32, Reason) {
        if wanted > bounds.present {
            let limit = self.rate_limit(up, true, bounds.present, now).max(bounds.present);
            let (most, why) =
                if bounds.most > limit { (limit, SCALE_UP_LIMIT) } else { (bounds.most, TOO_MANY) };
            if wanted > most {
                return (most, why);
            }
        } else if wanted < bounds.present {
            let limit = self.rate_limit(down, false, bounds.present, now).min(bounds.present);
            let (least, why) = if bounds.least < limit {
                (limit, SCALE_DOWN_LIMIT)
            } else {
                (bounds.least, TOO_FEW)
            };
            if wanted < least {
                return (least, why);
            }
        }
        (wanted, IN_RANGE)
    }

    /// The furthest that the policies let replicas go now.
    fn rate_limit(
        &self,
        rules: Option<&HPAScalingRules>,
        is_up: bool,
        present: i32,
        now: Timestamp,
    ) -> i32 {
        let Some(rules) = rules else { return present };
        let select = rules.select_policy.as_deref().unwrap_or("Max");
        if select == "Disabled" {
            return present;
        }
        let proposals = rules.policies.iter().flatten().map(|policy| {
            let sum = |samples: &[Sample]| {
                let period = i64::from(policy.period_seconds);
                let recent = samples.iter().filter(|one| is_within(one, period, now));
                recent.map(|one| one.1).fold(0, i32::saturating_add)
            };
            let before = (present - sum(&self.added)).saturating_add(sum(&self.removed));
            let share = f64::from(policy.value) / 100.0;
            match (policy.type_.as_str(), is_up) {
                ("Percent", true) => (f64::from(before) * (1.0 + share)).ceil() as i32,
                ("Percent", false) => (f64::from(before) * (1.0 - share)) as i32,
                (_, true) => before.saturating_add(policy.value),
                (_, false) => before.saturating_sub(policy.value),
            }
        });
        // The greatest change is the highest number on the way up and the lowest on the way down.
        let furthest = if (select == "Min") == is_up { proposals.min() } else { proposals.max() };
        furthest.unwrap_or(present)
    }
}

/// Replicas may double, or grow to four.
fn without_behavior(bounds: Bounds, wanted: i32) -> (i32, Reason) {
    let limit = bounds.present.saturating_mul(2).max(4);
    let (most, why) =
        if bounds.most > limit { (limit, SCALE_UP_LIMIT) } else { (bounds.most, TOO_MANY) };
    if wanted < bounds.least {
        (bounds.least, TOO_FEW)
    } else if wanted > most {
        (most, why)
    } else {
        (wanted, IN_RANGE)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::at;

    fn behavior(value: serde_json::Value) -> HorizontalPodAutoscalerBehavior {
        serde_json::from_value(value).unwrap()
    }

    fn bounds(present: i32) -> Bounds {
        Bounds { least: 1, most: 100, present }
    }

    #[test]
    fn replicas_grow_at_once_and_shrink_after_five_minutes() {
        let mut history = History::default();
        history.begin(2, at(0));
        let up = history.limit(None, bounds(2), 50, at(15));
        assert_eq!((up.replicas, up.able, up.bounded), (4, READY, (true, SCALE_UP_LIMIT)));
        let held = history.limit(None, bounds(4), 3, at(30));
        assert_eq!((held.replicas, held.able), (8, SCALE_DOWN_STABILIZED), "50 still holds");
        let later = history.limit(None, bounds(4), 3, at(400));
        assert_eq!((later.replicas, later.bounded), (3, (false, IN_RANGE)));
    }

    #[test]
    fn policies_count_what_was_done_in_their_period() {
        let rules = behavior(json!({
            "scaleUp": {"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [
                {"type": "Pods", "value": 3, "periodSeconds": 60},
                {"type": "Percent", "value": 10, "periodSeconds": 60}]},
            "scaleDown": {"stabilizationWindowSeconds": 0, "selectPolicy": "Min", "policies": [
                {"type": "Pods", "value": 1, "periodSeconds": 60},
                {"type": "Percent", "value": 50, "periodSeconds": 60}]},
        }));
        let mut history = History::default();
        history.begin(10, at(0));
        let first = history.limit(Some(&rules), bounds(10), 20, at(100));
        assert_eq!((first.replicas, first.bounded), (13, (true, SCALE_UP_LIMIT)));
        history.changed(10, 13, at(100));
        assert_eq!(history.limit(Some(&rules), bounds(13), 20, at(115)).replicas, 13);
        assert_eq!(history.limit(Some(&rules), bounds(13), 20, at(170)).replicas, 16);
        let down = history.limit(Some(&rules), bounds(13), 2, at(300));
        assert_eq!((down.replicas, down.bounded), (12, (true, SCALE_DOWN_LIMIT)));
    }

    #[test]
    fn a_disabled_select_policy_prevents_scaling_in_its_direction() {
        let rules = behavior(json!({
            "scaleUp": {"stabilizationWindowSeconds": 120, "policies": [
                {"type": "Pods", "value": 100, "periodSeconds": 15}]},
            "scaleDown": {"selectPolicy": "Disabled", "stabilizationWindowSeconds": 0},
        }));
        let mut history = History::default();
        history.begin(5, at(0));
        assert_eq!(history.limit(Some(&rules), bounds(5), 1, at(500)).replicas, 5);
        let up = history.limit(Some(&rules), bounds(5), 9, at(510));
        assert_eq!(
            (up.replicas, up.able),
            (5, SCALE_UP_STABILIZED),
            "1 was recommended ten seconds ago"
        );
        assert_eq!(history.limit(Some(&rules), bounds(5), 9, at(700)).replicas, 9);
    }

    #[test]
    fn a_clock_that_was_set_back_does_not_prolong_stabilization() {
        let (mut history, at) = (History::default(), crate::testing::at);
        history.begin(9, at(90_000));
        history.begin(9, at(0));
        assert_eq!([299, 301].map(|now| history.highest(300, 1, at(now))), [9, 1]);
    }
}
