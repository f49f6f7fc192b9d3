//! Divides the server's seats among the priority levels, by nominal shares, lending and borrowing.

use super::demand::DemandStats;

/// The concurrency settings of a PriorityLevelConfiguration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shares {
    /// Relative to the other levels.
    pub(super) nominal: u32,
    pub(super) lendable_percent: u32,
    /// `None` means no borrowing limit.
    pub(super) borrowing_percent: Option<u32>,
}

/// Bounds of a level's seats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bounds {
    pub(super) nominal: usize,
    pub(super) least: usize,
    pub(super) most: usize,
}

/// One level's input to the division.
#[derive(Clone, Copy, Debug)]
pub(super) struct LevelInput {
    pub(super) is_exempt: bool,
    pub(super) bounds: Bounds,
    pub(super) wanted: DemandStats,
}

/// The bounds that follow from the shares, in the same order.
pub(super) fn bounds(all: &[Shares], seats: usize) -> Vec<Bounds> {
    let sum: f64 = all.iter().map(|one| f64::from(one.nominal)).sum::<f64>().max(1.0);
    let part = |of: usize, percent: u32| (of as f64 * f64::from(percent) / 100.0).round() as usize;
    let each = all.iter().map(|one| {
        let nominal = (seats as f64 * f64::from(one.nominal) / sum).ceil() as usize;
        let borrowed = one.borrowing_percent.map_or(seats, |percent| part(nominal, percent));
        let least = nominal.saturating_sub(part(nominal, one.lendable_percent));
        Bounds { nominal, least, most: nominal.saturating_add(borrowed) }
    });
    each.collect()
}

/// Each level's concurrency limit for the next period, in the same order.
pub(super) fn divide(all: &[LevelInput]) -> Vec<usize> {
    let lower = |one: &LevelInput| {
        let wanted = one.wanted.most;
        one.bounds.least.max(if one.is_exempt { wanted } else { one.bounds.nominal.min(wanted) })
    };
    let sum = |of: &dyn Fn(&LevelInput) -> usize, exempt: bool| -> usize {
        all.iter().filter(|one| one.is_exempt == exempt).map(of).sum()
    };
    let total = sum(&|one| one.bounds.nominal, true) + sum(&|one| one.bounds.nominal, false);
    let left = total.saturating_sub(sum(&lower, true)) as f64;
    let least = sum(&|one| one.bounds.least, false) as f64;
    let wanted = sum(&lower, false) as f64;
    let fair = fair(all, total as f64, &lower);
    let each = all.iter().map(|one| {
        let (floor, low) = (one.bounds.least as f64, lower(one) as f64);
        if one.is_exempt {
            lower(one)
        } else if left <= least {
            one.bounds.least
        } else if left <= wanted {
            (floor + (low - floor) * (left - least) / (wanted - least)).round() as usize
        } else {
            allotted(one, low, fair).round() as usize
        }
    });
    each.collect()
}

/// A level's seats if every level gets `fair` times its smoothed demand.
fn allotted(one: &LevelInput, low: f64, fair: f64) -> f64 {
    let target = one.wanted.smoothed.max(low).max(0.001);
    (fair * target).clamp(low, low.max(one.bounds.most as f64))
}

/// The factor that allots all seats. The sum is monotonic in it, so it is found by bisection.
fn fair(all: &[LevelInput], total: f64, lower: &dyn Fn(&LevelInput) -> usize) -> f64 {
    let limited = || all.iter().filter(|one| !one.is_exempt);
    let given =
        |fair: f64| -> f64 { limited().map(|one| allotted(one, lower(one) as f64, fair)).sum() };
    let (mut low, mut high) = (0.0, total.max(1.0) * 1_000.0);
    for _ in 0..64 {
        let middle = f64::midpoint(low, high);
        if given(middle) < total { low = middle } else { high = middle }
    }
    high
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(nominal: u32, lendable_percent: u32) -> Shares {
        Shares { nominal, lendable_percent, borrowing_percent: None }
    }

    #[test]
    fn seats_follow_shares_and_what_is_not_used_is_lent() {
        let all = bounds(&[shares(30, 50), shares(10, 0), shares(0, 0)], 400);
        assert_eq!(all[0], Bounds { nominal: 300, least: 150, most: 700 });
        assert_eq!(all[1], Bounds { nominal: 100, least: 100, most: 500 });
        let input = |at: usize, most: usize| LevelInput {
            is_exempt: at == 2,
            bounds: all[at],
            wanted: DemandStats { most, smoothed: most as f64 },
        };
        // The busy one borrows what the other does not need.
        assert_eq!(divide(&[input(0, 0), input(1, 900), input(2, 0)]), [150, 250, 0]);
        assert_eq!(divide(&[input(0, 900), input(1, 900), input(2, 0)]), [300, 100, 0]);
        // The exempt level takes seats from the limited ones.
        assert_eq!(divide(&[input(0, 900), input(1, 900), input(2, 150)]), [150, 100, 150]);
        assert_eq!(bounds(&[shares(0, 0)], 100)[0].nominal, 0);
    }
}
