//! What a quota was charged so lately that the objects may not be stored yet.

use std::collections::VecDeque;

use kijabi_common::clock::Instant;
use kijabi_model::quota::{Amounts, sum};

use super::plan::STORE_TIME_MAX;

#[derive(Default)]
pub(super) struct Recent {
    /// The least that the quota's usage has been since it was last seen.
    floor: Amounts,
    increases: VecDeque<(Instant, Amounts)>,
}

impl Recent {
    pub(super) fn observe(&mut self, used: Amounts, now: Instant) {
        let increases = used.iter().filter_map(|(name, amount)| {
            let increase = self.floor.get(name).map_or(*amount, |floor| amount.minus(*floor));
            (increase.sign() > 0).then(|| (name.clone(), increase))
        });
        self.increases.push_back((now, increases.collect()));
        self.increases.retain(|(at, _)| now < *at + STORE_TIME_MAX);
        self.floor = used;
    }

    /// All of the next usage will count as recent: after a relist, a decrease can hide a charge.
    pub(super) fn expect_decrease(&mut self) {
        self.floor.clear();
    }

    pub(super) fn total(&self, now: Instant) -> Amounts {
        let recent = self.increases.iter().filter(|(at, _)| now < *at + STORE_TIME_MAX);
        recent.fold(Amounts::new(), |total, (_, increase)| sum(&total, increase))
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
        recent.observe(used("5"), start);
        assert_eq!(recent.total(start), used("5"));
        let later = start + STORE_TIME_MAX;
        recent.observe(used("6"), later);
        recent.observe(used("7"), later);
        assert_eq!(recent.total(later), amounts(&json!({"secrets": "2"})));
        recent.expect_decrease();
        recent.observe(used("7"), later + STORE_TIME_MAX);
        assert_eq!(recent.total(later + STORE_TIME_MAX), used("7"));
    }
}
