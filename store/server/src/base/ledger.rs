//! The account of the disk's free bytes: what the last measurement found, less what has been
//! promised since to writes that it could not see yet.
//!
//! Both totals only grow. A reservation that ends therefore frees nothing by itself: its bytes may
//! be on the disk by now, which only the next measurement tells.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// What bytes are wanted for, which decides how much of the disk they may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Puts, leases and a standby's downloads. They leave room to delete all keys.
    Growth,
    /// Other large writes, and checkpoints. They leave room for RocksDB's compactions.
    Upkeep,
    /// What a full follower must take, so that deletions can commit, and snapshots. It may borrow the
    /// room of RocksDB's compactions, and leaves that of a flush.
    Quorum,
    /// The output of a defragmentation, which takes the room of RocksDB's compactions.
    Rewrite,
    /// Small writes that add no keys, such as alarms, renewals and compactions. They never wait.
    Essential,
}

/// The bytes that a write may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) purpose: Purpose,
    pub(crate) bytes: u64,
}

/// The bytes that a measurement has found for each [`Purpose`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allowance {
    pub(crate) growth: u64,
    pub(crate) upkeep: u64,
    pub(crate) quorum: u64,
    pub(crate) rewrite: u64,
}

impl Allowance {
    /// Whether the demand would be met if nothing else were reserved.
    pub(super) fn covers(self, demand: Demand) -> bool {
        self.by_purpose().get(demand.purpose as usize).is_none_or(|room| demand.bytes <= *room)
    }

    fn by_purpose(self) -> [u64; 4] {
        [self.growth, self.upkeep, self.quorum, self.rewrite]
    }
}

/// The reservations that had ended when a measurement began, and whose writes it therefore sees.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settled(u64);

/// It grants nothing but the essential until the first measurement.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    reserved: AtomicU64,
    settled: AtomicU64,
    /// For each purpose but the essential, the value that `reserved` may reach.
    limits: [AtomicU64; 4],
}

/// Bytes of the disk. Keep it until a measurement would see the write, or the write cannot happen.
#[derive(Debug)]
#[must_use]
pub(crate) struct Reservation {
    ledger: Arc<Ledger>,
    bytes: u64,
}

impl Ledger {
    /// Returns the reservation, and the total that was reserved before it.
    pub(super) fn reserve(self: &Arc<Self>, demand: Demand) -> Option<(Reservation, u64)> {
        let limit = self.limits.get(demand.purpose as usize).map_or(u64::MAX, |it| it.load(SeqCst));
        let add = |total: u64| total.checked_add(demand.bytes).filter(|sum| *sum <= limit);
        let before = self.reserved.try_update(SeqCst, SeqCst, add).ok()?;
        Some((Reservation { ledger: Arc::clone(self), bytes: demand.bytes }, before))
    }

    /// Whether more is reserved than leaves room for RocksDB's compactions.
    pub(super) fn exceeds_upkeep(&self) -> bool {
        self.reserved.load(SeqCst) > self.limits[Purpose::Upkeep as usize].load(SeqCst)
    }

    pub(super) fn settled(&self) -> Settled {
        Settled(self.settled.load(SeqCst))
    }

    pub(super) fn allow(&self, Settled(settled): Settled, allowance: Allowance) {
        for (limit, room) in self.limits.iter().zip(allowance.by_purpose()) {
            limit.store(settled.saturating_add(room), SeqCst);
        }
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes over the bytes of another.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Ends it for all but `bytes`, because the others are on the disk.
    pub(crate) fn shrink_to(&mut self, bytes: u64) {
        let written = self.bytes.saturating_sub(bytes);
        self.bytes -= written;
        self.ledger.settled.fetch_add(written, SeqCst);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.ledger.settled.fetch_add(self.bytes, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: Allowance = Allowance { growth: 10, upkeep: 20, quorum: 30, rewrite: 40 };

    fn reserve(ledger: &Arc<Ledger>, purpose: Purpose, bytes: u64) -> Option<Reservation> {
        ledger.reserve(Demand { purpose, bytes }).map(|(reservation, _)| reservation)
    }

    #[test]
    fn each_purpose_stops_at_its_own_limit_and_counts_the_others() {
        let ledger = Arc::<Ledger>::default();
        assert!(reserve(&ledger, Purpose::Growth, 1).is_none(), "nothing is measured");
        ledger.allow(ledger.settled(), ROOM);
        for purpose in [Purpose::Growth, Purpose::Upkeep, Purpose::Quorum, Purpose::Rewrite] {
            assert!(reserve(&ledger, purpose, 11).is_none());
            assert!(reserve(&ledger, purpose, 10).is_some());
            assert_eq!(ledger.exceeds_upkeep(), purpose as usize > Purpose::Upkeep as usize);
        }
        assert!(reserve(&ledger, Purpose::Essential, 1_000).is_some());
    }

    #[test]
    fn a_measurement_frees_only_the_reservations_that_had_ended_before_it() {
        let ledger = Arc::<Ledger>::default();
        ledger.allow(ledger.settled(), ROOM);
        let mut both = reserve(&ledger, Purpose::Growth, 4).unwrap();
        both.merge(reserve(&ledger, Purpose::Growth, 6).unwrap());
        let began = ledger.settled();
        drop(both);
        ledger.allow(began, ROOM);
        assert!(reserve(&ledger, Purpose::Growth, 1).is_none());
        ledger.allow(ledger.settled(), ROOM);
        assert!(reserve(&ledger, Purpose::Growth, 11).is_none());
        assert!(reserve(&ledger, Purpose::Growth, 10).is_some());
    }

    #[test]
    fn what_a_long_write_has_written_counts_only_once() {
        let ledger = Arc::<Ledger>::default();
        ledger.allow(ledger.settled(), ROOM);
        let mut long = reserve(&ledger, Purpose::Growth, 8).unwrap();
        long.shrink_to(3);
        ledger.allow(ledger.settled(), Allowance { growth: 5, ..ROOM });
        assert!(reserve(&ledger, Purpose::Growth, 3).is_none());
        assert!(reserve(&ledger, Purpose::Growth, 2).is_some());
    }
}
