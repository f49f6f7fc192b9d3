//! The lessor: grants, key attachments, renewals and expiry. Time is passed in as `now_ms`.
//!
//! Renewals are replicated through Raft, so every member knows each deadline on the lease clock
//! (`clock.rs`). Only the leader expires leases.
// Differs from etcd: there only the leader knows of a renewal, and a new leader resets all TTLs.

mod clock;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use kijabi_proto::command::LeaseRecord;
use kijabi_proto::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use kijabi_store_base::limits::LEASE_TTL_SECONDS_MAX;
use kijabi_store_base::{check, holds, invariant};
use prost::Message as _;

use self::clock::{LeaseClock, UNSTAMPED_MS_MAX};
use crate::error::Error;
use crate::id::LeaseId;
use crate::meta;
use crate::state::{StateBatch, StateError, StateReader, Table};

#[derive(Debug)]
struct Lease {
    ttl_seconds: i64,
    /// The replicated lease time of the grant or last renewal; identical on every member.
    renewed_ms: i64,
    /// This member's lease time when it applied that; never earlier than `renewed_ms`.
    observed_ms: i64,
    /// The expiry, not counting the extension after a leader change.
    deadline_ms: i64,
    /// Its place in [`Leases::by_deadline`]; never later than `deadline_ms`.
    indexed_ms: i64,
    keys: BTreeSet<Arc<[u8]>>,
}

impl Lease {
    fn new(ttl_seconds: i64, renewed_ms: i64, observed_ms: i64) -> Self {
        let deadline_ms = observed_ms.saturating_add(milliseconds(ttl_seconds));
        let keys = BTreeSet::new();
        Self { ttl_seconds, renewed_ms, observed_ms, deadline_ms, indexed_ms: deadline_ms, keys }
    }

    /// Moves the lease to its present deadline in the index.
    fn reindex(&mut self, id: LeaseId, by_deadline: &mut BTreeSet<(i64, LeaseId)>) {
        by_deadline.remove(&(self.indexed_ms, id));
        self.indexed_ms = self.deadline_ms;
        by_deadline.insert((self.indexed_ms, id));
    }

    fn record(&self, id: LeaseId) -> Vec<u8> {
        let (ttl, renewed_ms) = (self.ttl_seconds, self.renewed_ms);
        LeaseRecord { ttl, id: id.0, renewed_ms }.encode_to_vec()
    }
}

/// The state of the primary lessor, present while this member is the leader.
#[derive(Clone, Copy, Debug)]
struct Primary {
    promoted_ms: i64,
    /// A one-time extension for leases not renewed since the promotion: their clients may have
    /// found no leader.
    extend_ms: i64,
}

/// All leases, indexed by id, key and deadline.
#[derive(Debug)]
pub(crate) struct Leases {
    ttl_seconds_min: i64,
    clock: LeaseClock,
    primary: Option<Primary>,
    by_id: BTreeMap<LeaseId, Lease>,
    by_key: BTreeMap<Arc<[u8]>, LeaseId>,
    /// The earliest time at which each lease can expire. A renewal leaves it alone, because a move
    /// would cost more than the rest of its work here. Only the leader moves a lease, once that time
    /// has come ([`Self::reindex`]).
    by_deadline: BTreeSet<(i64, LeaseId)>,
    /// Leases granted since the last stamp.
    unstamped: BTreeSet<LeaseId>,
}

impl Leases {
    /// Loads the leases. Their keys are attached later, while the key index is rebuilt.
    ///
    /// Invariant (LEASE-1): a grant is stored with the preceding stamp, so it may have happened up
    /// to [`UNSTAMPED_MS_MAX`] later.
    pub(crate) fn open(state: &dyn StateReader, ttl_seconds_min: i64) -> Result<Self, StateError> {
        let clock = LeaseClock::new(meta::read_i64(state, meta::LEASE_TIME)?.unwrap_or(0));
        let mut by_id = BTreeMap::new();
        let mut failed = None;
        state.scan(Table::Lease, &[], None, &mut |_, value| match LeaseRecord::decode(value) {
            Ok(record) => {
                let ttl_seconds = record.ttl.max(ttl_seconds_min);
                // State restored from another cluster may lack the lease clock.
                let renewed_ms = record.renewed_ms.min(clock.logged_ms());
                let observed_ms = renewed_ms.saturating_add(UNSTAMPED_MS_MAX);
                let lease = Lease::new(ttl_seconds, renewed_ms, observed_ms);
                by_id.insert(LeaseId(record.id), lease);
                ControlFlow::Continue(())
            }
            Err(error) => {
                failed = Some(StateError(format!("record of a lease: {error}")));
                ControlFlow::Break(())
            }
        })?;
        if let Some(error) = failed {
            return Err(error);
        }
        let by_deadline = by_id.iter().map(|(id, lease)| (lease.deadline_ms, *id)).collect();
        let (by_key, unstamped) = Default::default();
        Ok(Self { ttl_seconds_min, clock, primary: None, by_id, by_key, by_deadline, unstamped })
    }

    /// Checks that each lease will expire, and will then delete its own keys and no others.
    pub(crate) fn check(&self, is_live: impl Fn(&[u8]) -> bool) {
        let (leases, deadlines) = (self.by_id.len(), self.by_deadline.len());
        holds!(leases == deadlines, "{leases} leases have {deadlines} deadlines");
        if !invariant::audits() {
            return;
        }
        for (id, lease) in &self.by_id {
            holds!(self.by_deadline.contains(&(lease.indexed_ms, *id)), "{id:?}");
            holds!(lease.indexed_ms <= lease.deadline_ms, "{id:?}");
            holds!(lease.renewed_ms <= lease.observed_ms, "{id:?}");
            holds!(lease.keys.iter().all(|key| self.of_key(key) == *id && is_live(key)), "{id:?}");
        }
        let attached: usize = self.all_keys().map(BTreeSet::len).sum();
        holds!(attached == self.by_key.len(), "leases have {attached} keys");
    }

    /// Whether the lease exists.
    pub(crate) fn contains(&self, id: LeaseId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// The keys attached to a lease; `None` if there is no such lease.
    pub(crate) fn keys(&self, id: LeaseId) -> Option<&BTreeSet<Arc<[u8]>>> {
        self.by_id.get(&id).map(|lease| &lease.keys)
    }

    /// The keys of each lease.
    pub(crate) fn all_keys(&self) -> impl Iterator<Item = &BTreeSet<Arc<[u8]>>> {
        self.by_id.values().map(|lease| &lease.keys)
    }

    /// The lease that a key is attached to.
    pub(crate) fn of_key(&self, key: &[u8]) -> LeaseId {
        self.by_key.get(key).copied().unwrap_or_default()
    }

    /// Detaches a key from its current lease and attaches it to `id`, which may be `NONE`.
    pub(crate) fn attach(&mut self, key: &[u8], id: LeaseId) {
        let old = self.of_key(key);
        if old == id {
            return;
        }
        if let Some((shared_key, _)) = self.by_key.remove_entry(key)
            && let Some(lease) = self.by_id.get_mut(&old)
        {
            lease.keys.remove(&shared_key);
        }
        if let Some(lease) = self.by_id.get_mut(&id) {
            let shared_key: Arc<[u8]> = key.into();
            lease.keys.insert(Arc::clone(&shared_key));
            self.by_key.insert(shared_key, id);
        }
    }

    /// Grants a lease and returns the granted TTL.
    pub(crate) fn grant(
        &mut self,
        now_ms: u64,
        id: LeaseId,
        ttl_seconds: i64,
        batch: &mut StateBatch,
    ) -> Result<i64, Error> {
        if id == LeaseId::NONE {
            return Err(Error::LeaseNotFound);
        }
        if ttl_seconds > LEASE_TTL_SECONDS_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.contains(id) {
            return Err(Error::LeaseExists);
        }
        if self.by_id.is_empty() {
            self.clock.start(now_ms);
        }
        let ttl_seconds = ttl_seconds.max(self.ttl_seconds_min);
        let lease = Lease::new(ttl_seconds, self.clock.logged_ms(), self.clock.at(now_ms));
        batch.put(Table::Lease, row_key(id), lease.record(id));
        self.by_deadline.insert((lease.deadline_ms, id));
        self.by_id.insert(id, lease);
        self.unstamped.insert(id);
        Ok(ttl_seconds)
    }

    /// Applies the lease time at which the leader proposed the current command.
    ///
    /// Invariant (LEASE-1): a grant carries no stamp and is timed by the local clock. If that clock
    /// was lagging, its forward jump must not shorten the lease.
    pub(crate) fn stamp(&mut self, now_ms: u64, stamp_ms: i64, batch: &mut StateBatch) {
        let lag_ms = stamp_ms.saturating_sub(self.clock.at(now_ms));
        for id in std::mem::take(&mut self.unstamped) {
            if let Some(lease) = self.by_id.get_mut(&id).filter(|_| lag_ms > 0) {
                lease.observed_ms = lease.observed_ms.saturating_add(lag_ms);
                lease.deadline_ms = lease.deadline_ms.saturating_add(lag_ms);
            }
        }
        if self.clock.stamp(now_ms, stamp_ms) {
            meta::put_i64(batch, meta::LEASE_TIME, self.clock.logged_ms());
        }
        if !self.primary() {
            self.clock.follow();
        }
    }

    /// Resets a lease to its full TTL, counted from the renewal's stamp. Returns the TTL, or `None`
    /// if there is no such lease. A lease that expired after passing [`Self::may_renew`] is still
    /// renewed, because no client has observed the expiry.
    pub(crate) fn renew(
        &mut self,
        now_ms: u64,
        id: LeaseId,
        batch: &mut StateBatch,
    ) -> Option<i64> {
        let lease = self.by_id.get_mut(&id)?;
        lease.renewed_ms = self.clock.logged_ms();
        lease.observed_ms = self.clock.at(now_ms);
        lease.deadline_ms = lease.observed_ms.saturating_add(milliseconds(lease.ttl_seconds));
        // A restart overestimates deadlines, a follower's clock is set back, and a standby's TTL
        // may shrink.
        if lease.deadline_ms < lease.indexed_ms {
            lease.reindex(id, &mut self.by_deadline);
        }
        batch.put(Table::Lease, row_key(id), lease.record(id));
        Some(lease.ttl_seconds)
    }

    /// Grants a standby's lease, or corrects its TTL.
    pub(crate) fn set_ttl(&mut self, now_ms: u64, id: LeaseId, ttl: i64, batch: &mut StateBatch) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.ttl_seconds = ttl.max(self.ttl_seconds_min);
            self.renew(now_ms, id, batch);
        } else {
            // It fails only for the id 0 or an impossible TTL, which no source has.
            let _ = self.grant(now_ms, id, ttl, batch);
        }
    }

    /// Gives every lease its full TTL. Like a grant, this carries no stamp.
    pub(crate) fn restart_all(&mut self, now_ms: u64, batch: &mut StateBatch) {
        self.unstamped = self.by_id.keys().copied().collect();
        for id in self.unstamped.clone() {
            self.renew(now_ms, id, batch);
        }
    }

    /// Each lease with its granted TTL, by id.
    pub(crate) fn ttls(&self) -> impl Iterator<Item = (LeaseId, i64)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease.ttl_seconds))
    }

    /// Whether a lease was unexpired at `stamp_ms`. Deterministic across members.
    pub(crate) fn is_live_at(&self, id: LeaseId, stamp_ms: i64) -> bool {
        self.by_id.get(&id).is_some_and(|lease| {
            lease.renewed_ms.saturating_add(milliseconds(lease.ttl_seconds)) > stamp_ms
        })
    }

    /// Removes a lease; returns its keys, sorted, which the caller deletes and thereby detaches.
    pub(crate) fn revoke(
        &mut self,
        id: LeaseId,
        batch: &mut StateBatch,
    ) -> Result<BTreeSet<Arc<[u8]>>, Error> {
        let lease = self.by_id.remove(&id).ok_or(Error::LeaseNotFound)?;
        self.by_deadline.remove(&(lease.indexed_ms, id));
        self.unstamped.remove(&id);
        batch.delete(Table::Lease, row_key(id));
        Ok(lease.keys)
    }

    /// Makes this the primary lessor, when the member becomes leader.
    ///
    /// Invariant (LEASE-1): the new leader's log has every acknowledged renewal, so they are
    /// applied before its own proposals. Leases not renewed since then get `extend_ms` for the
    /// leaderless period. Extensions do not accumulate, so leases expire however often the leader
    /// changes.
    pub(crate) fn promote(&mut self, now_ms: u64, extend_ms: u64) {
        self.clock.start_if_stopped(now_ms);
        let extend_ms = i64::try_from(extend_ms).unwrap_or(i64::MAX);
        self.primary = Some(Primary { promoted_ms: self.clock.at(now_ms), extend_ms });
    }

    /// Stops expiring leases, when the member loses leadership.
    pub(crate) fn demote(&mut self) {
        self.primary = None;
    }

    /// Whether this is the primary lessor, which expires leases.
    pub(crate) fn primary(&self) -> bool {
        self.primary.is_some()
    }

    /// The current lease time.
    pub(crate) fn time_ms(&self, now_ms: u64) -> i64 {
        self.clock.at(now_ms)
    }

    /// Whether the leader should propose a new stamp.
    pub(crate) fn is_stamp_due(&self, now_ms: u64) -> bool {
        !self.by_id.is_empty() && self.clock.is_stamp_due(now_ms)
    }

    /// Checks that the leader may propose a renewal. An expired lease counts as revoked.
    pub(crate) fn may_renew(&self, now_ms: u64, id: LeaseId) -> Result<(), Error> {
        let primary = self.primary.ok_or(Error::NotPrimaryLessor)?;
        let lease = self.by_id.get(&id).ok_or(Error::LeaseNotFound)?;
        if deadline(lease, primary) <= self.clock.at(now_ms) {
            return Err(Error::LeaseNotFound);
        }
        Ok(())
    }

    /// The remaining and granted TTL. The response has no header yet.
    pub(crate) fn time_to_live(
        &self,
        now_ms: u64,
        request: &LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let primary = self.primary.ok_or(Error::NotPrimaryLessor)?;
        let lease = self.by_id.get(&LeaseId(request.id)).ok_or(Error::LeaseNotFound)?;
        let remaining_ms = deadline(lease, primary).saturating_sub(self.clock.at(now_ms));
        let keys = request.keys.then(|| lease.keys.iter().map(|key| key.to_vec().into()).collect());
        Ok(LeaseTimeToLiveResponse {
            header: None,
            id: request.id,
            ttl: remaining_ms.clamp(0, milliseconds(lease.ttl_seconds)) / 1000,
            granted_ttl: lease.ttl_seconds,
            keys: keys.unwrap_or_default(),
        })
    }

    /// All leases by deadline, then by id.
    pub(crate) fn ids(&self) -> Vec<LeaseId> {
        by_expiry(self.by_id.iter())
    }

    /// Whether [`Self::expired`] would first have to pass over a renewed lease.
    pub(crate) fn is_reindex_due(&self, now_ms: u64) -> bool {
        self.by_deadline.first().is_some_and(|(indexed_ms, id)| {
            *indexed_ms <= self.clock.at(now_ms)
                && self.by_id.get(id).is_some_and(|lease| *indexed_ms < lease.deadline_ms)
        })
    }

    /// Moves at most `max` renewed leases from the front of the index to their deadlines.
    pub(crate) fn reindex(&mut self, now_ms: u64, max: usize) {
        for _ in 0..max {
            if self.is_reindex_due(now_ms)
                && let Some(&(_, id)) = self.by_deadline.first()
                && let Some(lease) = self.by_id.get_mut(&id)
            {
                lease.reindex(id, &mut self.by_deadline);
            } else {
                return;
            }
        }
    }

    /// At most `max` expired leases.
    pub(crate) fn expired(&self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        let Some(primary) = self.primary else { return Vec::new() };
        let time_ms = self.clock.at(now_ms);
        let due = self.by_deadline.iter().take_while(|(indexed_ms, _)| *indexed_ms <= time_ms);
        let due = due.filter_map(|(_, id)| self.by_id.get_key_value(id));
        let expired = due.filter(|(_, lease)| deadline(lease, primary) <= time_ms);
        let expired = by_expiry(expired.take(max));
        let early = expired.iter().find(|id| self.is_live_at(**id, time_ms));
        check!(Lease1, early.is_none(), "{early:?} has time left at {time_ms} by the log");
        expired
    }
}

/// The ids by deadline, then by id.
fn by_expiry<'a>(leases: impl Iterator<Item = (&'a LeaseId, &'a Lease)>) -> Vec<LeaseId> {
    let mut sorted: Vec<_> = leases.map(|(id, lease)| (lease.deadline_ms, *id)).collect();
    sorted.sort_unstable();
    sorted.into_iter().map(|(_, id)| id).collect()
}

/// A lease's expiry, including the extension after a leader change.
fn deadline(lease: &Lease, primary: Primary) -> i64 {
    let extend_ms = if lease.observed_ms < primary.promoted_ms { primary.extend_ms } else { 0 };
    lease.deadline_ms.saturating_add(extend_ms)
}

fn milliseconds(seconds: i64) -> i64 {
    seconds.saturating_mul(1_000)
}

fn row_key(id: LeaseId) -> Vec<u8> {
    id.0.to_be_bytes().to_vec()
}
