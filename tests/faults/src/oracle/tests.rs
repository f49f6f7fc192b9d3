//! Each rule passes a right record and fails a broken one.

use std::time::Duration;

use super::Sign::{Committed, Healthy, Leads, Unhealthy};
use super::*;
use crate::linear::{Event, Range, Seen, Watch, WatchKind};
use crate::schedule::{Schedule, Step};

const WELL: &[Sign] = &[Committed, Healthy];
const LEADER: &[Sign] = &[Committed, Healthy, Leads];
const NONE: [&str; 0] = [];

fn after(members: usize, steps: &str) -> Conditions {
    let mut conditions = Conditions::new(members);
    for step in Schedule::parse(&format!("members: {members}\nsteps: [{steps}]")).unwrap().steps {
        conditions.apply(&step);
    }
    conditions
}

/// The rules broken in a hold of 30 s, if each member shows its signs in each of `seconds`.
fn broken(steps: &str, signs: [&[Sign]; 3], seconds: std::ops::Range<u64>) -> Vec<&'static str> {
    let mut seen = Vec::new();
    for called in seconds.map(|second| second * SECOND) {
        for (member, signs) in signs.into_iter().enumerate() {
            let returned = called + 1;
            seen.extend(signs.iter().map(|&sign| Observation { member, called, returned, sign }));
        }
    }
    let hold = Hold::new(&after(3, steps), 0, Duration::from_secs(10));
    hold.check(&seen, 30 * SECOND).iter().map(|it| it.rule).collect()
}

#[test]
fn a_majority_is_connected_and_has_working_disks() {
    assert_eq!(after(5, "{kill: 4}, {between: [[0], [2, 3], cut]}").majority(), [1, 2, 3]);
    assert_eq!(after(3, "{kill: 0}, {disk: [1, {slow: 700}]}").majority(), [1, 2]);
    assert_eq!(after(3, "{kill: 0}, {names: [2, wrong]}").majority(), [1, 2]);
    for second in
        ["disk: [1, {slow: 701}]", "one_way: [[1], [2], cut]", "between: [[1], [2], refused]"]
    {
        assert!(after(3, &format!("{{kill: 0}}, {{{second}}}")).majority().is_empty());
    }
    assert!(!after(3, "{damage: [0, log, cut, 1]}, heal").is_whole());
    assert!(after(3, "{damage: [0, log, cut, 1]}, settle").is_whole());
}

#[test]
fn a_majority_commits_soon_and_goes_on() {
    assert_eq!(broken("{kill: 0}", [&[], LEADER, WELL], 9..30), NONE);
    assert_eq!(broken("{kill: 0}", [&[], LEADER, WELL], 11..30), ["PROGRESS-1"]);
    assert_eq!(broken("{kill: 0}", [&[], LEADER, WELL], 0..19), ["PROGRESS-1"]);
    assert_eq!(broken("", [LEADER, WELL, &[Unhealthy]], 0..30), ["PROGRESS-2", "HEALTH-1"]);
}

#[test]
fn a_hung_leader_hands_over_and_says_so() {
    let hung = "{disk: [0, hung]}";
    assert_eq!(broken(hung, [&[Unhealthy], LEADER, WELL], 0..30), NONE);
    assert_eq!(broken(hung, [LEADER, WELL, WELL], 0..30), ["PROGRESS-3", "HEALTH-2"]);
}

#[test]
fn a_member_that_is_cut_off_is_not_healthy() {
    let deaf = "{one_way: [[1, 2], [0], cut]}";
    assert_eq!(broken(deaf, [&[Unhealthy], LEADER, WELL], 0..30), NONE);
    assert_eq!(broken(deaf, [&[Healthy], LEADER, WELL], 0..30), ["HEALTH-3", "HEALTH-4"]);
}

/// A lease of 10 s whose holder got the lock at once.
fn lease(key: &str, second: u64) -> Lease {
    let (renewed, attached) = (second * SECOND, Some(second * SECOND));
    Lease { key: key.into(), ttl: 10, renewed, attached, locks: true, ..Lease::default() }
}

fn judged(leases: &[Lease], deleted: &[u64], clocks: &[(u64, i32)]) -> Vec<&'static str> {
    let mut watch = Watch::new(0, Range::span("a", "z"), 1, 0);
    for (lease, second) in leases.iter().zip(deleted) {
        let event = Event { key: lease.key.clone(), revision: 2, kv: None, prev: None };
        let kind = WatchKind::Events(vec![event], false);
        watch.seen.push(Seen { at: second * SECOND, revision: 2, kind });
    }
    check_leases(leases, &[watch], clocks).iter().map(|it| it.rule).collect()
}

#[test]
fn a_lease_ends_but_not_early() {
    assert_eq!(judged(&[lease("a", 5)], &[15], &[]), NONE);
    assert_eq!(judged(&[lease("a", 5)], &[14], &[]), ["LEASE-1"]);
    assert_eq!(judged(&[lease("a", 5)], &[], &[]), ["LEASE-2"]);
    assert_eq!(judged(&[Lease { missed: Some(SECOND), ..lease("a", 0) }], &[15], &[]), ["LEASE-1"]);
}

#[test]
fn only_drift_in_its_own_life_may_shorten_a_lease() {
    assert_eq!(judged(&[lease("a", 5)], &[13], &[(0, 25)]), NONE);
    assert_eq!(judged(&[lease("a", 5)], &[12], &[(0, 25)]), ["LEASE-1"]);
    assert_eq!(judged(&[lease("a", 5)], &[13], &[(0, 25), (SECOND, 0)]), ["LEASE-1"]);
}

#[test]
fn a_lock_has_one_holder() {
    assert_eq!(judged(&[lease("a", 0), lease("b", 9)], &[10, 19], &[]), ["LOCK-1"]);
    let released = Lease { revoked: Some(8 * SECOND), ..lease("a", 0) };
    assert_eq!(judged(&[released, lease("b", 9)], &[8, 19], &[]), NONE);
}

#[test]
fn drawn_schedules_repeat_and_mostly_leave_a_majority() {
    let (mut holds, mut with_majority) = (0, 0);
    for (seed, members) in (0..90).zip([1, 3, 5].into_iter().cycle()) {
        let draw = || Schedule::combined(seed, members, Duration::from_secs(30));
        assert_eq!(Schedule::parse(&serde_json::to_string(&draw()).unwrap()), Ok(draw()));
        let mut conditions = Conditions::new(members);
        for step in draw().steps {
            conditions.apply(&step);
            assert!(conditions.those(|it| it.damaged || it.leaving).len() <= 1);
            if matches!(step, Step::Hold(_)) {
                holds += 1;
                with_majority += usize::from(!conditions.majority().is_empty());
            }
        }
    }
    assert!((holds / 2..holds).contains(&with_majority), "{with_majority} of {holds}");
}
