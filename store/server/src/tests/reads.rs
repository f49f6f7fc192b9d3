//! A read beside writes and compaction sees exactly one revision, and none before an acknowledged one.

use std::sync::Arc;

use kijabi_interleave::{Job, together};
use kijabi_machine::{Error, Machine, RangePlan};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kijabi_proto::mvccpb::KeyValue;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::member::{Member, Planted, explore};
use super::model::{Span, draw_key};

const SEEDS: u64 = 300;
const READS: usize = 12;

#[test]
fn reads_beside_writes_and_compaction_see_one_revision() {
    let reached = explore(SEEDS, None, scenario).unwrap();
    assert_eq!(reached, ["compacted under a plan", "compacted under a view", "unacknowledged"]);
}

#[test]
fn a_revision_that_is_published_before_its_write_is_found() {
    let failure = explore(SEEDS, Some(Planted::EarlyRevision), scenario).unwrap_err();
    assert!(failure.contains("a published revision cannot be read"), "{failure}");
}

fn scenario(member: &Arc<Member>, rng: &mut SmallRng) {
    let mut job = |work: fn(&Member, &mut SmallRng)| -> Job {
        let (member, mut rng) = (Arc::clone(member), SmallRng::from_rng(rng));
        Box::new(move || work(&member, &mut rng))
    };
    together(vec![job(Member::apply_rest), job(reader), job(reader)]);
}

fn reader(member: &Member, rng: &mut SmallRng) {
    let mut newest = 1;
    for _ in 0..READS {
        newest = read(member, newest.max(member.acknowledged()), rng);
        if rng.random_ratio(1, 4) {
            let evict = member.machine.read().cache_eviction();
            evict();
        }
    }
}

/// Plans under the lock and fetches without it, as the services do. Returns the current revision.
fn read(member: &Member, known: i64, rng: &mut SmallRng) -> i64 {
    let span = Span::draw(rng);
    let request = pb::RangeRequest {
        key: span.0.into(),
        range_end: span.1.into(),
        revision: if rng.random_ratio(1, 4) { rng.random_range(1..=known) } else { 0 },
        min_mod_revision: if rng.random_ratio(1, 6) { known } else { 0 },
        keys_only: rng.random_ratio(1, 4),
        count_only: rng.random_ratio(1, 10),
        ..Default::default()
    };
    let machine = member.machine.read();
    let (current, state) = (machine.revision(), machine.state());
    assert!(current >= known, "revision {current} after revision {known}");
    if current > member.acknowledged() {
        member.reached("unacknowledged");
    }
    let at = if request.revision == 0 { current } else { request.revision };
    if at < machine.compacted_revision() {
        assert!(matches!(machine.range(&request), Err(Error::Compacted)), "{request:?}");
        return current;
    }
    let plan = plan(member, &machine, &request, rng);
    let view = rng.random_ratio(1, 4).then(|| member.machine.views().take(Arc::clone(&state)));
    drop(machine);
    let fetched = match &view {
        Some(view) => plan.fetch(view),
        None => plan.fetch(&*state),
    };
    let is_compacted = at < member.machine.read().compacted_revision();
    match fetched {
        Err(Error::Compacted) if is_compacted && view.is_none() => {
            member.reached("compacted under a plan");
        }
        Err(error) => panic!("a published revision cannot be read: {at}: {error}"),
        Ok(response) => {
            assert_eq!(response, expected(member, span, &request, (at, current)), "{request:?}");
            if is_compacted && view.is_some() {
                member.reached("compacted under a view");
            }
        }
    }
    current
}

/// Plans the range alone, or in a transaction whose compares hold only at the current revision.
fn plan(
    member: &Member,
    machine: &Machine,
    request: &pb::RangeRequest,
    rng: &mut SmallRng,
) -> RangePlan {
    if rng.random() {
        return machine.range(request).unwrap();
    }
    let (key, absent) = (draw_key(rng), KeyValue::default());
    let kv = member.model.keys_at(machine.revision()).get(key.as_bytes()).unwrap_or(&absent);
    let equal = |(target, operand): (CompareTarget, TargetUnion)| pb::Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(operand),
        ..Default::default()
    };
    let compare = [
        (CompareTarget::Mod, TargetUnion::ModRevision(kv.mod_revision)),
        (CompareTarget::Version, TargetUnion::Version(kv.version)),
        (CompareTarget::Lease, TargetUnion::Lease(kv.lease)),
    ];
    let request = Some(pb::request_op::Request::RequestRange(request.clone()));
    let (compare, success) = (compare.map(equal).into(), vec![pb::RequestOp { request }]);
    let plan = machine.txn_read(&pb::TxnRequest { compare, success, failure: Vec::new() });
    let plan = plan.unwrap_or_else(|error| panic!("a published revision cannot be read: {error}"));
    plan.into_ranges().pop().expect("the compares hold")
}

fn expected(
    member: &Member,
    span: Span,
    request: &pb::RangeRequest,
    (at, revision): (i64, i64),
) -> pb::RangeResponse {
    let in_span = member.model.keys_at(at).values().filter(|kv| span.contains(&kv.key));
    let mut kvs: Vec<_> = in_span.cloned().collect();
    let count = kvs.len() as i64;
    kvs.retain(|kv| !request.count_only && kv.mod_revision >= request.min_mod_revision);
    kvs.iter_mut().filter(|_| request.keys_only).for_each(|kv| kv.value.clear());
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    pb::RangeResponse { header, kvs, more: false, count }
}
