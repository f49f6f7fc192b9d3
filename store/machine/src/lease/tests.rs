//! Tests lease expiry across renewals, restarts and leader changes.

use super::clock::STAMP_INTERVAL_MS;
use super::*;
use crate::state::{MemoryState, StateView as _};

const A: LeaseId = LeaseId(7);

fn leases() -> Leases {
    let mut leases = Leases::open(&MemoryState::default(), 2).unwrap();
    leases.promote(0, 0);
    leases
}

/// Advances time on a leader, applying stamps as they become due.
fn advance(leases: &mut Leases, state: &MemoryState, from_ms: u64, to_ms: u64) {
    for now_ms in (from_ms..=to_ms).step_by(100) {
        if leases.is_stamp_due(now_ms) {
            let mut batch = StateBatch::default();
            leases.stamp(now_ms, leases.time_ms(now_ms), &mut batch);
            state.write(&batch);
        }
    }
}

fn grant(leases: &mut Leases, state: &MemoryState, now_ms: u64, id: LeaseId, ttl: i64) {
    let mut batch = StateBatch::default();
    leases.grant(now_ms, id, ttl, &mut batch).unwrap();
    state.write(&batch);
}

fn remaining(leases: &Leases, now_ms: u64, id: LeaseId) -> i64 {
    let request = LeaseTimeToLiveRequest { id: id.0, keys: false };
    leases.time_to_live(now_ms, &request).unwrap().ttl
}

#[test]
fn a_grant_is_raised_to_the_minimum_and_refused_beyond_the_maximum() {
    let (mut leases, mut batch) = (leases(), StateBatch::default());
    assert_eq!(leases.grant(0, A, -5, &mut batch).unwrap(), 2);
    assert!(matches!(leases.grant(0, A, 5, &mut batch), Err(Error::LeaseExists)));
    let too_long = leases.grant(0, LeaseId(8), LEASE_TTL_SECONDS_MAX + 1, &mut batch);
    assert!(matches!(too_long, Err(Error::LeaseTtlTooLarge)));
    assert_eq!(
        leases.grant(0, LeaseId(9), LEASE_TTL_SECONDS_MAX, &mut batch).unwrap(),
        LEASE_TTL_SECONDS_MAX
    );
}

/// LEASE-1.
#[test]
fn renewal_resets_the_ttl() {
    let (mut leases, state) = (leases(), MemoryState::default());
    grant(&mut leases, &state, 0, A, 10);
    advance(&mut leases, &state, 0, 9_000);
    leases.may_renew(9_000, A).unwrap();
    let mut batch = StateBatch::default();
    leases.stamp(9_000, leases.time_ms(9_000), &mut batch);
    assert_eq!(leases.renew(9_000, A, &mut batch), Some(10));
    assert!(leases.is_live_at(A, leases.time_ms(9_000) + 9_999));
    advance(&mut leases, &state, 9_000, 18_900);
    assert!(leases.expired(18_999, 9).is_empty());
    assert_eq!(leases.expired(19_000, 9), [A]);
    assert!(matches!(leases.may_renew(19_000, A), Err(Error::LeaseNotFound)));
}

/// Each second some of 40 leases are renewed, and the others are abandoned one after another. The
/// result must not depend on whether, or how far, the leader has brought its index up to date.
#[test]
fn renewed_leases_expire_on_time_and_in_order() {
    for reindexed_max in [0, 3, usize::MAX] {
        let (mut leases, state) = (leases(), MemoryState::default());
        let (mut deadlines, mut batch) = (BTreeMap::new(), StateBatch::default());
        for id in (1..=40).map(LeaseId) {
            grant(&mut leases, &state, 0, id, 5 + id.0 % 7);
            deadlines.insert(id, 5 + id.0 % 7);
        }
        for second in 1..=52 {
            let now_ms = second as u64 * 1_000;
            leases.stamp(now_ms, second * 1_000, &mut batch);
            leases.reindex(now_ms, reindexed_max);
            let mut ids: Vec<LeaseId> = deadlines.keys().copied().collect();
            ids.sort_by_key(|id| deadlines[id]);
            assert_eq!(leases.ids(), ids, "second {second}");
            ids.retain(|id| deadlines[id] <= second);
            assert_eq!(leases.expired(now_ms, 99), ids, "second {second}");
            for id in ids {
                leases.revoke(id, &mut batch).unwrap();
                deadlines.remove(&id);
            }
            for id in (1..=40 - second).filter(|id| (id + second) % 3 == 0).map(LeaseId) {
                deadlines.insert(id, second + leases.renew(now_ms, id, &mut batch).unwrap());
            }
            leases.check(|_| true);
        }
        assert!(deadlines.is_empty() && leases.by_deadline.is_empty());
    }
}

#[test]
fn renewed_leases_are_reindexed_in_steps_once_their_old_deadline_has_come() {
    let (mut leases, state, mut batch) = (leases(), MemoryState::default(), StateBatch::default());
    let ids = [1, 2, 3].map(LeaseId);
    for id in ids {
        grant(&mut leases, &state, 0, id, 10);
    }
    advance(&mut leases, &state, 0, 5_000);
    for id in ids {
        leases.renew(5_000, id, &mut batch);
    }
    advance(&mut leases, &state, 5_000, 9_900);
    assert!(!leases.is_reindex_due(9_999));
    leases.reindex(10_000, 2);
    assert!(leases.is_reindex_due(10_000));
    leases.reindex(10_000, 2);
    assert_eq!(leases.by_deadline, BTreeSet::from(ids.map(|id| (15_000, id))));
    advance(&mut leases, &state, 10_000, 15_000);
    assert!(!leases.is_reindex_due(15_000), "the leader would never get to revoke them");
}

#[test]
fn a_shortened_lease_expires_at_its_new_deadline() {
    let (mut leases, state) = (leases(), MemoryState::default());
    grant(&mut leases, &state, 0, A, 100);
    leases.set_ttl(0, A, 3, &mut StateBatch::default());
    advance(&mut leases, &state, 0, 2_900);
    assert_eq!(leases.expired(3_000, 9), [A]);
}

/// LEASE-1: a revocation proposed before a renewal does not revoke the lease.
#[test]
fn renewal_overrides_a_pending_expiry() {
    let (mut leases, state) = (leases(), MemoryState::default());
    grant(&mut leases, &state, 0, A, 10);
    advance(&mut leases, &state, 0, 10_000);
    let found_at = leases.time_ms(10_000);
    assert_eq!((leases.expired(10_000, 9), leases.is_live_at(A, found_at)), (vec![A], false));
    let mut batch = StateBatch::default();
    leases.stamp(10_000, found_at, &mut batch);
    assert_eq!(leases.renew(10_000, A, &mut batch), Some(10));
    assert!(leases.is_live_at(A, found_at));
}

/// LEASE-1: a new leader continues with the remaining TTL.
#[test]
fn new_leader_keeps_the_remaining_ttl() {
    let (mut leases, state) = (leases(), MemoryState::default());
    grant(&mut leases, &state, 0, A, 10);
    advance(&mut leases, &state, 0, 4_000);
    leases.demote();
    assert!(leases.expired(1_000_000, 9).is_empty(), "a follower ends nothing");
    assert!(matches!(leases.may_renew(0, A), Err(Error::NotPrimaryLessor)));
    leases.promote(4_000, 1_000);
    assert_eq!(remaining(&leases, 4_000, A), 7, "and one second on top");
    advance(&mut leases, &state, 4_000, 10_900);
    assert!(leases.expired(10_999, 9).is_empty());
    assert_eq!(leases.expired(11_000, 9), [A]);
}

/// LEASE-1: clients cannot renew while the cluster cannot commit, so that time does not count.
#[test]
fn lease_clock_pauses_without_commits() {
    let (mut leases, state) = (leases(), MemoryState::default());
    grant(&mut leases, &state, 0, A, 10);
    advance(&mut leases, &state, 0, 4_000);
    leases.demote();
    leases.promote(1_000_000, 0);
    assert!(remaining(&leases, 1_000_000, A) >= 4, "{}", remaining(&leases, 1_000_000, A));
    assert!(leases.expired(1_000_000, 9).is_empty());
}

/// LEASE-1: leadership passes through a member whose clock has run 10 % fast for two minutes.
#[test]
fn clock_drift_does_not_shorten_later_leases() {
    let (state, mut batch) = (MemoryState::default(), StateBatch::default());
    let [mut fast, mut accurate] = [(); 2].map(|()| Leases::open(&state, 2).unwrap());
    for second in 0..=120 {
        fast.stamp(second * 1_100, second as i64 * 1_000, &mut batch);
        accurate.stamp(second * 1_000, second as i64 * 1_000, &mut batch);
    }
    grant(&mut accurate, &state, 120_000, A, 15);
    fast.promote(132_000, 1_000);
    accurate.stamp(120_000, fast.time_ms(132_000), &mut batch);
    accurate.promote(120_000, 1_000);
    assert_eq!(remaining(&accurate, 120_000, A), 15);
}

/// LEASE-1: a restarted member lags the leader by the time since the last stamp.
#[test]
fn grant_on_a_lagging_clock_keeps_its_ttl() {
    let (state, mut batch) = (MemoryState::default(), StateBatch::default());
    let mut lagging = Leases::open(&state, 2).unwrap();
    grant(&mut lagging, &state, 0, A, 9);
    lagging.stamp(100, 1_500, &mut batch);
    lagging.promote(100, 0);
    advance(&mut lagging, &state, 100, 8_999);
    assert_eq!(lagging.expired(8_999, 9), []);
    assert_eq!(lagging.expired(9_000, 9), [A]);
}

/// In etcd#9888 such a lease never expired.
#[test]
fn lease_expires_despite_frequent_leader_changes() {
    let (mut leases, state) = (leases(), MemoryState::default());
    grant(&mut leases, &state, 0, A, 10);
    let expired_at = (0..30_u64).find(|second| {
        leases.demote();
        leases.promote(second * 1_000, 1_000);
        advance(&mut leases, &state, second * 1_000, second * 1_000 + 999);
        !leases.expired(second * 1_000 + 999, 9).is_empty()
    });
    assert!(expired_at.is_some_and(|second| (10..=12).contains(&second)), "{expired_at:?}");
}

/// LEASE-1 holds across a restart, however long the downtime.
#[test]
fn restart_keeps_at_least_the_remaining_ttl() {
    let (mut leases, state) = (leases(), MemoryState::default());
    grant(&mut leases, &state, 0, A, 10);
    advance(&mut leases, &state, 0, 6_000);
    let before = leases.time_ms(6_000);
    let mut reopened = Leases::open(&state, 2).unwrap();
    reopened.promote(77, 1_000);
    let lag = before - reopened.time_ms(77);
    assert!((0..=STAMP_INTERVAL_MS + 100).contains(&lag), "{lag}");
    let remaining = remaining(&reopened, 77, A);
    assert!((4..=7).contains(&remaining), "{remaining}");
    // Without a lease clock, as in another cluster's backup, a lease gets its full TTL.
    let state = MemoryState::default();
    let mut batch = StateBatch::default();
    let record = LeaseRecord { ttl: 10, id: A.0, renewed_ms: 5_000_000 };
    batch.put(Table::Lease, row_key(A), record.encode_to_vec());
    state.write(&batch);
    let mut restored = Leases::open(&state, 2).unwrap();
    restored.promote(0, 0);
    assert_eq!(self::remaining(&restored, 0, A), 10);
}

#[test]
fn persisted_state_is_independent_of_the_local_clock() {
    let states = [0, 123_456].map(|offset_ms| {
        let state = MemoryState::default();
        let mut leases = Leases::open(&state, 2).unwrap();
        grant(&mut leases, &state, offset_ms, A, 10);
        for (number, stamp_ms) in [900, 1_700, 1_200, 2_500].into_iter().enumerate() {
            let mut batch = StateBatch::default();
            let now_ms = offset_ms * (number as u64 + 1);
            leases.stamp(now_ms, stamp_ms, &mut batch);
            leases.renew(now_ms, A, &mut batch);
            state.write(&batch);
        }
        let row = state.get(Table::Lease, &row_key(A)).unwrap();
        (row, meta::read_i64(&state, meta::LEASE_TIME).unwrap())
    });
    assert_eq!(states[0], states[1]);
    assert_eq!(states[0].1, Some(2_500));
}

#[test]
fn key_is_attached_to_one_lease_at_a_time() {
    let (mut leases, mut batch) = (leases(), StateBatch::default());
    leases.grant(0, A, 10, &mut batch).unwrap();
    leases.grant(0, LeaseId(8), 10, &mut batch).unwrap();
    leases.attach(b"k", A);
    leases.attach(b"k", LeaseId(8));
    assert!(leases.revoke(A, &mut batch).unwrap().is_empty());
    assert_eq!(leases.revoke(LeaseId(8), &mut batch).unwrap().len(), 1);
    assert_eq!(leases.of_key(b"k"), LeaseId(8), "readers see it until the key is deleted");
    leases.attach(b"k", LeaseId::NONE);
    assert_eq!(leases.of_key(b"k"), LeaseId::NONE);
}
