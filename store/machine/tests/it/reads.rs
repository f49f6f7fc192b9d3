//! Tests the reads that the server's watches, hashes and lessor make.

use kijabi_machine::{HistoryLimit, read_history};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;

use crate::support::{ALL_HISTORY, Store};

/// Revisions 2 to 6.
fn overwritten() -> Store {
    let mut store = Store::new();
    for key in ["a", "b", "c", "a", "b"] {
        store.put(key, "v");
    }
    store
}

#[test]
fn a_visit_in_parts_sees_each_key_as_it_was_at_the_revision() {
    let (store, mut seen) = (overwritten(), Vec::new());
    let next = store.machine.visit_part_at(5, b"", 2, |row| seen.push(row.main)).unwrap();
    assert_eq!(store.machine.visit_part_at(5, &next, 2, |row| seen.push(row.main)), None);
    assert_eq!(seen, [5, 3, 4]);
}

#[test]
fn encoded_pairs_of_a_past_revision_omit_the_values_if_asked() {
    let (store, mut seen) = (overwritten(), Vec::new());
    let (key, range_end) = ("a".into(), "c".into());
    let request =
        pb::RangeRequest { key, range_end, revision: 4, keys_only: true, ..Default::default() };
    let plan = store.machine.range(&request).unwrap();
    let visit = |_, pair: &[u8]| seen.push(KeyValue::decode(pair).unwrap());
    plan.visit_unordered(0..2, &*store.state, visit).unwrap();
    let seen: Vec<_> = seen.iter().map(|it| (it.mod_revision, it.value.len())).collect();
    assert_eq!(seen, [(2, 0), (3, 0)]);
}

#[test]
fn history_ends_at_a_limit_and_says_where_to_resume() {
    let store = overwritten();
    for (limit, expected) in [
        (HistoryLimit { revisions_max: 2, ..ALL_HISTORY }, (2, 4)),
        (HistoryLimit { bytes_max: 1, ..ALL_HISTORY }, (1, 3)),
        (ALL_HISTORY, (5, 7)),
    ] {
        let history = read_history(&*store.state, 2, 6, limit, &|_| true).unwrap();
        assert_eq!((history.revisions.len(), history.next), expected);
    }
}

#[test]
fn previous_values_are_planned_by_revision_and_counted_when_skipped() {
    let store = overwritten();
    let mut events = read_history(&*store.state, 4, 6, ALL_HISTORY, &|_| true).unwrap().revisions;
    let plan = store.machine.plan_previous(&events);
    let rows = [0, 1, 2].map(|at| plan.rows(at).map(|(_, row, _)| row.main).collect::<Vec<_>>());
    assert_eq!(rows, [vec![], vec![2], vec![3]]);
    assert_eq!(plan.fetch(&*store.state, &mut events, 0).unwrap(), 2);
    let plan = store.machine.plan_previous(&events);
    assert_eq!(plan.fetch(&*store.state, &mut events, usize::MAX).unwrap(), 0);
}

#[test]
fn a_demoted_member_is_not_the_primary_lessor() {
    let mut store = Store::new();
    assert!(store.machine.leases_primary());
    store.machine.leases_demote();
    assert!(!store.machine.leases_primary());
}
