//! The rules of progress and of health, while one set of faults is held.
//!
//! The faults give a list of demands. Each must be met within its bound of the hold's beginning, and
//! again within its bound of each time that it was met, so a cluster that stalls later fails, too.

use std::time::Duration;

use super::conditions::{Conditions, Life, Member};
use super::{MILLISECOND, SECOND};
use crate::linear::Violation;
use crate::schedule::{Disk, Names};

/// The syncs that a restarted member is given to open its data and to catch up.
const SYNCS_TO_START: u64 = 30;
/// The lookups in a row that members are given to connect to each other.
const LOOKUPS_TO_CONNECT: u64 = 2;
/// A large snapshot may take long, so it is only called hung after 30 election timeouts.
const SNAPSHOT_PATIENCE: u64 = 30 * SECOND;

/// What a member showed to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    /// It acknowledged a write.
    Committed,
    /// Its health check passed.
    Healthy,
    /// Its health check failed, or was not answered.
    Unhealthy,
    /// It said that it is the leader.
    Leads,
}

/// The result of one probe.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// Who was asked.
    pub member: usize,
    /// When.
    pub(crate) called: u64,
    /// When the probe ended.
    pub returned: u64,
    /// What it showed.
    pub sign: Sign,
}

/// One of some members must show one of some signs, again and again.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    /// The rule's name.
    pub(crate) rule: &'static str,
    members: Vec<usize>,
    signs: &'static [Sign],
    bound: u64,
}

/// A time in which the faults do not change.
#[derive(Clone, Debug)]
pub struct Hold {
    from: u64,
    demands: Vec<Demand>,
    without_quorum: Vec<usize>,
}

impl Hold {
    /// A hold that begins at `from`. A majority has `bound` to commit; all else has twice as long.
    pub fn new(conditions: &Conditions, from: u64, bound: Duration) -> Self {
        let extra = conditions.members.iter().map(allowance).max().unwrap_or(0);
        let bound = bound.as_micros() as u64;
        let in_snapshot = conditions.members.iter().any(|it| it.disk == Disk::HungInSnapshot);
        let to_notice = 2 * bound + if in_snapshot { SNAPSHOT_PATIENCE } else { 0 };
        let mut demands = Vec::new();
        let mut demand = |rule, members: Vec<usize>, signs: &'static [Sign], bound: u64| {
            demands.push(Demand { rule, members, signs, bound: bound + extra });
        };
        let (majority, running) = (conditions.majority(), conditions.those(Member::runs));
        let has_majority = !majority.is_empty();
        if has_majority {
            demand("PROGRESS-1", majority, &[Sign::Committed], bound);
            demand("PROGRESS-3", conditions.those(|it| !it.hangs()), &[Sign::Leads], to_notice);
        }
        for &at in &running {
            let member = &conditions.members[at];
            // Whoever leads, this member hears of each write.
            let follows = has_majority && conditions.connected(at, &running);
            if follows && member.works() {
                demand("PROGRESS-2", vec![at], &[Sign::Committed], 2 * bound);
                demand("HEALTH-1", vec![at], &[Sign::Healthy], 2 * bound);
            } else if follows && member.hangs() {
                demand("HEALTH-2", vec![at], &[Sign::Unhealthy], to_notice);
            } else if !member.may_exit {
                // A learner is left out: it is healthy and takes no writes.
                demand("HEALTH-3", vec![at], &[Sign::Committed, Sign::Unhealthy], 2 * bound);
            }
        }
        let without_quorum = running.into_iter().filter(|at| !conditions.may_hear_quorum(*at));
        Self { from, demands, without_quorum: without_quorum.collect() }
    }

    /// The hold's beginning, and then each time at which a demand was met.
    fn times(&self, demand: &Demand, seen: &[Observation]) -> Vec<u64> {
        let meets = seen.iter().filter(|it| {
            it.called >= self.from
                && demand.members.contains(&it.member)
                && demand.signs.contains(&it.sign)
        });
        let mut times: Vec<u64> = meets.map(|it| it.returned).chain([self.from]).collect();
        times.sort_unstable();
        times
    }

    /// Each demand with the longest time for which it was not met.
    pub(crate) fn waits(&self, seen: &[Observation], now: u64) -> Vec<(&Demand, Duration)> {
        let longest = |demand| {
            let mut times = self.times(demand, seen);
            times.push(now);
            times.windows(2).map(|two| two[1].saturating_sub(two[0])).max().unwrap_or(0)
        };
        self.demands.iter().map(|demand| (demand, Duration::from_micros(longest(demand)))).collect()
    }

    /// Whether every demand was met after `time`.
    pub(crate) fn is_met_after(&self, seen: &[Observation], time: u64) -> bool {
        self.demands.iter().all(|demand| self.times(demand, seen).last() > Some(&time))
    }

    /// The rules that were broken up to `now`.
    pub fn check(&self, seen: &[Observation], now: u64) -> Vec<Violation> {
        let mut violations = Vec::new();
        let from = Duration::from_micros(self.from);
        for (Demand { rule, members, signs, bound }, wait) in self.waits(seen, now) {
            if wait > Duration::from_micros(*bound) {
                let what = format!(
                    "in the hold from {from:.1?}, none of {members:?} showed {signs:?} for {wait:.1?}"
                );
                violations.push(Violation { rule, what });
            }
        }
        // A fault may take a moment to be in force.
        let false_health = seen.iter().find(|it| {
            it.sign == Sign::Healthy
                && it.called > self.from + SECOND
                && self.without_quorum.contains(&it.member)
        });
        if let Some(seen) = false_health {
            violations.push(Violation { rule: "HEALTH-4", what: format!("no quorum: {seen:?}") });
        }
        violations
    }
}

/// The time that a member needs before it can be called connected.
fn allowance(member: &Member) -> u64 {
    let lookups = match member.names {
        Names::Slow(ms) => LOOKUPS_TO_CONNECT * ms,
        _ => 0,
    };
    let start = match (member.life, member.disk) {
        (Life::Restarted, Disk::Slow(ms)) => SYNCS_TO_START * ms,
        _ => 0,
    };
    (lookups + start) * MILLISECOND
}
