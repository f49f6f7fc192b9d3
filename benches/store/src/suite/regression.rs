//! Decides whether a load is slower, or harder on the disk, than in the release of `--previous`.
//!
//! One round proves nothing on a noisy machine, so a load that looks slower gets more rounds.

use super::results::{Figure, Metric};
use super::summary::advantage;
use crate::stats::median;

/// Of equal programs, a given one loses this many rounds in a row once in 256 times.
pub(super) const ROUNDS: u32 = 8;
const SLOWDOWN_MIN: f64 = 1.2;

/// The median factor by which Kijabi is worse, if that is a fifth or more and it was worse in at
/// least nine of ten rounds.
pub(super) fn slowdown(figure: &Figure) -> Option<f64> {
    let is_judged =
        |it: &Metric| matches!(it, Metric::Rate | Metric::Cpu | Metric::Latency | Metric::Disk);
    let (metric, ratios) = (figure.meaning.metric.filter(is_judged)?, figure.ratios());
    let factors = ratios.iter().map(|it| advantage(metric, *it).recip());
    let is_repeatable = factors.clone().filter(|it| *it <= 1.0).count() <= ratios.len() / 10;
    median(factors).filter(|it| is_repeatable && *it >= SLOWDOWN_MIN)
}

#[cfg(test)]
mod tests {
    use super::super::results::{Results, Sample, Side};
    use super::*;

    #[test]
    fn only_a_repeated_fifth_counts() {
        for (metric, ours, is_slower) in [
            (Metric::Rate, [0.8, 0.95, 0.7], true),
            (Metric::Rate, [0.9, 0.9, 0.1], false),
            (Metric::Rate, [2.0, 2.0, 2.0], false),
            (Metric::Cpu, [1.25, 1.1, 1.3], true),
            (Metric::Cpu, [2.0, 0.9, 2.0], false),
            (Metric::Disk, [1.25, 1.1, 1.3], true),
            (Metric::Disk, [0.5, 0.5, 0.5], false),
            (Metric::Memory, [2.0, 2.0, 2.0], false),
        ] {
            let mut results = Results::new();
            for (side, values) in [(Side::Ours, ours), (Side::Peer, [1.0; 3])] {
                results.add(
                    "",
                    side,
                    "",
                    values.map(|it| Sample::cost("", it).of("", metric)).into(),
                );
            }
            assert_eq!(slowdown(&results.figures[0]).is_some(), is_slower, "{metric:?} {ours:?}");
        }
    }
}
