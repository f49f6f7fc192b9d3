//! Tests that a command's reads and memory use during apply stay bounded, however large its range.

#![allow(clippy::unwrap_used, reason = "a test may")]

use std::sync::Arc;

use bytes::Bytes;
use kijabi_machine::{Applied, Error, Outcome, RevisionEvents};
use kijabi_proto::command::LeaseRevokeMany;
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use kijabi_store_base::limits::{ANSWER_BYTES_MAX, EVENT_PREVIOUS_BYTES_MAX};

use crate::support::counted::Fixture;

const VALUE_BYTES: usize = 64 << 10;

/// Keys with values of 64 KiB each, twice what any budget allows.
fn filled(lease: i64) -> Fixture {
    let mut fixture = Fixture::empty();
    if lease != 0 {
        let grant = pb::LeaseGrantRequest { id: lease, ttl: 60 };
        fixture.apply(vec![Request::LeaseGrant(grant)]);
    }
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    for number in 0..2 * ANSWER_BYTES_MAX / VALUE_BYTES {
        let key = format!("k{number:06}").into();
        let put = pb::PutRequest { key, value: value.clone(), lease, ..Default::default() };
        fixture.apply(vec![Request::Put(put)]);
    }
    fixture.read_bytes();
    fixture
}

fn delete_all(prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv }
}

/// Total size of the events' `prev_kv` values.
fn prev_kv_bytes(events: &[Arc<RevisionEvents>]) -> usize {
    let events = events.iter().flat_map(|revision| &revision.events);
    events.filter_map(|event| event.prev_kv.as_ref()).map(|kv| kv.value.len()).sum()
}

fn assert_bounded(fixture: &Fixture, applied: &Applied) {
    let (read, prev_kv_bytes) = (fixture.read_bytes(), prev_kv_bytes(&applied.events));
    let allowed = EVENT_PREVIOUS_BYTES_MAX + 2 * VALUE_BYTES;
    assert!(read <= allowed, "{read} bytes were read while it was applied");
    assert!(prev_kv_bytes <= allowed, "{prev_kv_bytes} bytes are kept with the events");
    assert!(applied.events.iter().any(|revision| revision.previous_left_out));
}

#[test]
fn huge_delete_stays_within_the_prev_kv_budget_and_history_has_the_rest() {
    let mut fixture = filled(0);
    let keys = fixture.machine.key_count();
    let applied = fixture.apply(vec![Request::DeleteRange(delete_all(false))]);
    assert!(
        matches!(&applied.outcomes[0], Ok(Outcome::DeleteRange(r)) if r.deleted == keys as i64)
    );
    assert_bounded(&fixture, &applied);
    let mut revisions = vec![(*applied.events[0]).clone()];
    let plan = fixture.machine.plan_previous(&revisions);
    assert_eq!(plan.fetch(&*fixture.state, &mut revisions, usize::MAX).unwrap(), 0);
    let complete = revisions[0].events.iter().all(|event| {
        let (kv, previous) = (event.kv.as_ref().unwrap(), event.prev_kv.as_ref().unwrap());
        previous.key == kv.key && previous.value.len() == VALUE_BYTES
    });
    assert!(complete && !revisions[0].previous_left_out);
    // A history read stops at its own budget.
    let mut revisions = vec![(*applied.events[0]).clone()];
    fixture.read_bytes();
    let plan = fixture.machine.plan_previous(&revisions);
    let skipped = plan.fetch(&*fixture.state, &mut revisions, 1 << 20).unwrap();
    assert!(skipped > keys / 2, "{skipped} of {keys}");
    assert!(fixture.read_bytes() <= 64 * (VALUE_BYTES + 100));
}

#[test]
fn revoking_leases_of_huge_values_reads_no_more_than_the_budget() {
    let mut fixture = filled(7);
    let revoke = Request::LeaseRevokeMany(LeaseRevokeMany { ids: vec![7], lease_ms: 0 });
    let applied = fixture.apply(vec![revoke]);
    assert_bounded(&fixture, &applied);
    assert!(fixture.machine.lease_ids().is_empty());
}

/// The budget is per entry, not per command.
#[test]
fn many_overwrites_in_one_entry_share_the_budget() {
    let mut fixture = filled(0);
    let puts = (0..2 * ANSWER_BYTES_MAX / VALUE_BYTES).map(|number| {
        let key = format!("k{number:06}").into();
        Request::Put(pb::PutRequest { key, value: "v".into(), ..Default::default() })
    });
    let applied = fixture.apply(puts.collect());
    assert_bounded(&fixture, &applied);
}

/// Every member builds the response during apply, so it must be rejected before any write.
#[test]
fn oversized_response_is_rejected_before_any_write() {
    let mut fixture = filled(0);
    let before = (fixture.machine.revision(), fixture.machine.key_count());
    let range = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let first = pb::PutRequest { key: "first".into(), ..Default::default() };
    let txn = |second: Op| {
        let op = |request| pb::RequestOp { request: Some(request) };
        let success = vec![op(Op::RequestPut(first.clone())), op(second)];
        Request::Txn(pb::TxnRequest { success, ..Default::default() })
    };
    let nested = pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(Op::RequestRange(range.clone())) }],
        ..Default::default()
    };
    let overwrite = |number| {
        let key = format!("k{number:06}").into();
        let put = pb::PutRequest { key, prev_kv: true, ..Default::default() };
        pb::RequestOp { request: Some(Op::RequestPut(put)) }
    };
    let success = (0..before.1).map(overwrite).collect();
    for request in [
        Request::Txn(pb::TxnRequest { success, ..Default::default() }),
        Request::DeleteRange(delete_all(true)),
        txn(Op::RequestDeleteRange(delete_all(true))),
        txn(Op::RequestRange(range.clone())),
        txn(Op::RequestTxn(nested)),
    ] {
        let applied = fixture.apply(vec![request]);
        assert!(matches!(applied.outcomes[0], Err(Error::AnswerTooLarge)));
        assert!(applied.events.is_empty());
        assert_eq!((fixture.machine.revision(), fixture.machine.key_count()), before);
        let read = fixture.read_bytes();
        assert!(read < ANSWER_BYTES_MAX + 4 * VALUE_BYTES, "{read}");
    }
    // Count-only and limited ranges still succeed.
    for range in [
        pb::RangeRequest { count_only: true, ..range.clone() },
        pb::RangeRequest { limit: 20, ..range },
    ] {
        let applied = fixture.apply(vec![txn(Op::RequestRange(range))]);
        assert!(matches!(applied.outcomes[0], Ok(Outcome::Txn(_))), "{applied:?}");
    }
}
