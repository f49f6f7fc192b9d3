//! Tracks charges so recent that their objects may not be stored yet.
//!
//! Only the controller lowers usage, so every other change of the status is a charge.

use std::collections::VecDeque;

use kijabi_common::clock::Instant;
use kijabi_model::quota::{Amounts, sum};

use super::plan::STORE_TIME_MAX;

#[derive(Default)]
pub(super) struct Recent {
    /// The resource version of the last state that was seen.
    pub(super) version: u64,
    /// The least that the quota's usage has been since.
    floor: Amounts,
    increases: VecDeque<(Instant, Amounts)>,
}

impl Recent {
    pub(super) fn observe(&mut self, version: u64, used: &Amounts, now: Instant) {
        if version == self.version {
            return;
        }
        let increases = used.iter().filter_map(|(name, amount)| {
            let increase = self.floor.get(name).map_or(*amount, |floor| amount.minus(*floor));
            (increase.sign() > 0).then(|| (name.clone(), increase))
        });
        self.increases.push_back((now, increases.collect()));
        self.written(version, used.clone());
    }

    /// The controller has replaced the last state that was seen.
    pub(super) fn written(&mut self, version: u64, used: Amounts) {
        (self.version, self.floor) = (version, used);
    }

    /// After a write of unknown outcome all of the next usage is recent: a decrease can hide a charge.
    pub(super) fn expect_decrease(&mut self) {
        self.floor.clear();
    }

    /// The charges that a count which `began` then may have missed. Older ones are forgotten.
    pub(super) fn total(&mut self, began: Instant) -> Amounts {
        self.increases.retain(|(at, _)| began < *at + STORE_TIME_MAX);
        self.increases.iter().fold(Amounts::new(), |total, (_, increase)| sum(&total, increase))
    }
}

#[cfg(test)]
mod tests {
    use kijabi_model::quota::amounts;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_was_charged_lately_is_recent() {
        let (mut recent, start) = (Recent::default(), kijabi_common::clock::now());
        let used = |secrets: &str| amounts(&json!({"pods": "1", "secrets": secrets}));
        recent.observe(1, &used("5"), start);
        assert_eq!(recent.total(start), used("5"));
        let later = start + STORE_TIME_MAX;
        recent.observe(2, &used("6"), later);
        recent.written(3, used("2"));
        recent.observe(4, &used("3"), later);
        assert_eq!(recent.total(later), amounts(&json!({"secrets": "2"})));
        recent.expect_decrease();
        recent.observe(4, &used("3"), later);
        recent.observe(6, &used("3"), later + STORE_TIME_MAX);
        assert_eq!(recent.total(later + STORE_TIME_MAX), used("3"));
    }
}
