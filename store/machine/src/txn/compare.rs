//! Evaluates a transaction's compares.
//!
//! A missing key compares as 0, except that every value comparison with it fails.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use kijabi_proto::etcdserverpb::Compare;
use kijabi_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kijabi_proto::mvccpb::KeyValue;

use crate::lease::Leases;
use crate::mvcc::{KeyRange, Mvcc};
use crate::state::StateError;

/// Whether all of `compares` succeed at `revision`.
pub(super) fn evaluate_all(
    mvcc: &Mvcc,
    leases: &Leases,
    compares: &[Compare],
    revision: i64,
) -> Result<bool, StateError> {
    for compare in compares {
        if !evaluate(mvcc, leases, compare, revision)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn evaluate(
    mvcc: &Mvcc,
    leases: &Leases,
    compare: &Compare,
    revision: i64,
) -> Result<bool, StateError> {
    let range = KeyRange::of(&compare.key, &compare.range_end);
    let Ok(target) = CompareTarget::try_from(compare.target) else {
        // etcd treats both sides as equal for an unknown target.
        return Ok(satisfies(Ordering::Equal, compare));
    };
    let number = numeric_operand(compare, target);
    let value: &[u8] = match &compare.target_union {
        Some(TargetUnion::Value(value)) => value,
        _ => &[],
    };
    let of_record = |kv: KeyValue| match target {
        CompareTarget::Version => kv.version.cmp(&number),
        CompareTarget::Create => kv.create_revision.cmp(&number),
        CompareTarget::Mod => kv.mod_revision.cmp(&number),
        CompareTarget::Lease => kv.lease.cmp(&number),
        CompareTarget::Value => kv.value[..].cmp(value),
    };
    let mut result = Ok(target != CompareTarget::Value && satisfies(0.cmp(&number), compare));
    mvcc.visit_live(range, revision, |key, row, current| {
        let ordering = match (target, current) {
            (CompareTarget::Mod, _) => Ok(row.main.cmp(&number)),
            (CompareTarget::Version, Some(current)) => Ok(current.version.cmp(&number)),
            (CompareTarget::Create, Some(current)) => Ok(current.created.cmp(&number)),
            (CompareTarget::Lease, Some(_)) => Ok(leases.of_key(key).0.cmp(&number)),
            _ => mvcc.record_for_client(row).map(of_record),
        };
        result = ordering.map(|ordering| satisfies(ordering, compare));
        if matches!(result, Ok(true)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    result
}

/// The numeric operand; 0 if it is missing or belongs to another target.
fn numeric_operand(compare: &Compare, target: CompareTarget) -> i64 {
    match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    }
}

fn satisfies(ordering: Ordering, compare: &Compare) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        // In etcd, a compare with an unknown operator always succeeds.
        Err(_) => true,
    }
}
