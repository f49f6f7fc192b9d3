//! A read that is planned from the index answers as the same read in a command does from the records.

use kijabi_machine::Outcome;
use kijabi_machine::state::MemoryState;
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb as pb;
use proptest::prelude::*;
use prost::Message as _;

use crate::support::Store;

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn txn(ops: impl IntoIterator<Item = pb::request_op::Request>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Keys with leases, second lives and shared revisions.
fn store() -> Store {
    let mut store = Store::new();
    store.apply(Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 60 })).unwrap();
    for turn in 0..30_i64 {
        let key = |step: i64| format!("k{}", (turn * turn + step) % 17).into();
        let put = |step| pb::PutRequest {
            key: key(step),
            value: key(9),
            lease: turn % 2,
            ..Default::default()
        };
        let request = match turn % 4 {
            2 => Request::DeleteRange(pb::DeleteRangeRequest { key: key(0), ..Default::default() }),
            _ => Request::Txn(txn([put(0), put(3)].map(pb::request_op::Request::RequestPut))),
        };
        store.apply(request).unwrap();
    }
    store
}

fn request() -> impl Strategy<Value = pb::RangeRequest> {
    let revisions = prop::array::uniform5(prop_oneof![4 => Just(0), 1 => 1..25_i64]);
    (0..5, 0..3, -1..6_i64, any::<bool>(), revisions).prop_map(
        |(sort_target, sort_order, limit, keys_only, at)| pb::RangeRequest {
            sort_target,
            sort_order,
            limit,
            keys_only,
            revision: at[0],
            min_mod_revision: at[1],
            max_mod_revision: at[2],
            min_create_revision: at[3],
            max_create_revision: at[4],
            ..all()
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_index_and_the_records_agree(requests in prop::collection::vec(request(), 16)) {
        let mut store = store();
        for request in requests {
            let command = txn([pb::request_op::Request::RequestRange(request.clone())]);
            let read = store.machine.txn_read(&command).unwrap().fetch(&*store.state).unwrap();
            let Outcome::Txn(applied) = store.apply(Request::Txn(command)).unwrap() else {
                panic!("not a transaction");
            };
            prop_assert_eq!(read, applied);
            let (mut plan, mut sent) = (store.machine.range(&request).unwrap(), Vec::new());
            plan.resolve_with_values(&*store.state).unwrap();
            plan.visit(&*store.state, |pair| sent.push(pair.to_vec())).unwrap();
            let kvs = store.range(&request).unwrap().kvs;
            prop_assert_eq!(sent, kvs.iter().map(|kv| kv.encode_to_vec()).collect::<Vec<_>>());
            let bytes = pb::RangeResponse { kvs, ..Default::default() }.encoded_len();
            prop_assert_eq!(plan.wire_bytes(), Some(bytes as u64));
        }
    }
}

#[test]
fn names_need_no_record_and_the_oldest_key_needs_two() {
    let store = store();
    let names = store.machine.range(&pb::RangeRequest { keys_only: true, ..all() }).unwrap();
    let names = names.fetch(&MemoryState::default()).unwrap();
    assert!(names.count > 2 && names.kvs.len() as i64 == names.count);
    let mut oldest = pb::RangeRequest { limit: 1, ..all() };
    oldest.set_sort_target(pb::range_request::SortTarget::Create);
    oldest.set_sort_order(pb::range_request::SortOrder::Ascend);
    assert_eq!(store.machine.range(&oldest).unwrap().row_count(), 2);
}
