//! The usage of one resource name under one quota: the objects that were seen, plus the charges whose
//! objects were not.
//!
//! Admission charges before it stores, and a charge is only a rise of `status.used`. So each rise is
//! pending until the watches show as much new usage. The status is written conditionally, so no charge
//! is missed. A charge whose object never comes expires, but only once the watches are proven current.

use std::collections::VecDeque;
use std::time::Duration;

use kijabi_common::clock::Instant;
use kijabi_model::quantity::Quantity;

// Differs from Kubernetes: its controller lowers usage at once, so objects that are admitted but
// not yet stored can exceed a quota.
/// How long an object may take from its charge to the store.
const STORE_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Usage {
    seen: Quantity,
    /// Negative while objects were seen before their charges.
    pending: Quantity,
    /// The part of a negative `pending` that the request in flight will explain or forgive.
    debt: Quantity,
    /// The least that `status.used` has been since it was last observed. `None` before the first count.
    floor: Option<Quantity>,
    /// The rises of the last [`STORE_TIME_MAX`], oldest first.
    recent: VecDeque<(Instant, Quantity)>,
    /// An object up to this resource version ends no charge: it came and went behind a late watch, and
    /// was never charged or its charge has expired. `None` until the first count is followed by a barrier.
    horizon: Option<u64>,
}

impl Usage {
    /// What an earlier leader left in `used` beyond the `seen` objects is pending. That leader released
    /// nothing that this one's watches can still show, because they began with consistent lists.
    pub(super) fn new(seen: Quantity, used: Option<Quantity>, now: Instant) -> Self {
        let mut usage = Self {
            seen,
            pending: Quantity::ZERO.minus(seen),
            debt: Quantity::ZERO,
            floor: None,
            recent: VecDeque::new(),
            horizon: Some(0),
        };
        usage.observe(used, now);
        usage
    }

    pub(super) fn seen(&self) -> Quantity {
        self.seen
    }

    /// A change of an object at `version` has led to this sum.
    pub(super) fn see(&mut self, seen: Quantity, version: u64) {
        if seen > self.seen && self.horizon.is_some_and(|horizon| version > horizon) {
            self.pending = self.pending.minus(seen.minus(self.seen));
        }
        self.seen = seen;
    }

    /// Takes `status.used` from a new version of the quota.
    pub(super) fn observe(&mut self, used: Option<Quantity>, now: Instant) {
        let floor = std::mem::replace(&mut self.floor, used);
        self.recent.retain(|(at, _)| now < *at + STORE_TIME_MAX);
        let Some(used) = used else {
            (self.pending, self.debt, self.horizon) = (Quantity::ZERO, Quantity::ZERO, None);
            return;
        };
        // Somebody else's decrease can hide any charge.
        let charged = floor.filter(|floor| *floor <= used).map_or(used, |floor| used.minus(floor));
        if charged.sign() > 0 {
            (self.pending, self.debt) = (self.pending.plus(charged), self.debt.minus(charged));
            self.recent.push_back((now, charged));
        }
    }

    /// The controller has replaced the version that was observed last.
    pub(super) fn written(&mut self, used: Option<Quantity>) {
        self.floor = used;
    }

    /// The same if the outcome is unknown.
    pub(super) fn maybe_written(&mut self, used: Option<Quantity>) {
        self.floor = self.floor.map(|floor| floor.min(used.unwrap_or(Quantity::ZERO)));
    }

    /// Call this before a live read or a write of the quota. Returns whether more was seen than charged.
    pub(super) fn note_debt(&mut self) -> bool {
        self.debt = Quantity::ZERO.minus(self.pending);
        self.debt.sign() > 0
    }

    /// That request has shown all earlier charges. An object without one must not end a later charge.
    pub(super) fn forgive_debt(&mut self) {
        self.pending = self.pending.plus(self.debt.max(Quantity::ZERO));
        self.debt = Quantity::ZERO;
    }

    pub(super) fn is_counted(&self) -> bool {
        self.floor.is_some()
    }

    /// When a barrier is needed, unless objects end the pending charges before.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        if self.horizon.is_none() {
            return Some(now);
        }
        let mut left = Some(self.pending).filter(|pending| pending.sign() > 0)?;
        let oldest = self.recent.iter().rev().find(|(_, charged)| {
            left = left.minus(*charged);
            left.sign() <= 0
        });
        Some(oldest.map_or(now, |(at, _)| *at + STORE_TIME_MAX))
    }

    /// All objects of a list that `began` after the last observation, and has `version`, were seen.
    pub(super) fn settle(&mut self, began: Instant, version: u64) {
        let in_flight = self.recent.iter().filter(|(at, _)| began < *at + STORE_TIME_MAX);
        let in_flight = in_flight.fold(Quantity::ZERO, |sum, (_, charged)| sum.plus(*charged));
        self.pending = self.pending.min(in_flight);
        self.horizon = self.floor.map(|_| version);
    }

    /// What `status.used` should be, given what it is.
    pub(super) fn wanted(&self, used: Option<Quantity>) -> Quantity {
        used.map_or(self.seen, |used| self.seen.plus(self.pending).min(used).max(self.seen))
    }
}

#[cfg(test)]
mod tests {
    use kijabi_model::quantity::Format;

    use super::*;

    fn units(number: i64) -> Quantity {
        Quantity::from_units(number, Format::Decimal)
    }

    fn start(seen: i64, used: i64) -> (Usage, Instant) {
        let now = kijabi_common::clock::now();
        (Usage::new(units(seen), Some(units(used)), now), now)
    }

    fn wanted(usage: &Usage, used: i64) -> i64 {
        usage.wanted(Some(units(used))).units()
    }

    #[test]
    fn a_charge_ends_with_its_object_whichever_is_seen_first() {
        for is_object_first in [false, true] {
            let (mut usage, now) = start(2, 2);
            if is_object_first {
                usage.see(units(3), 7);
                assert!(usage.note_debt());
            }
            usage.observe(Some(units(4)), now);
            usage.forgive_debt();
            usage.see(units(3), 7);
            usage.see(units(0), 0);
            assert_eq!(wanted(&usage, 4), 1, "one object is still on its way");
            usage.see(units(1), 8);
            usage.see(units(0), 0);
            assert_eq!((wanted(&usage, 4), usage.due(now)), (0, None));
        }
    }

    #[test]
    fn a_charge_without_an_object_expires_and_a_later_one_stays() {
        let (mut usage, now) = start(2, 3);
        let later = now + STORE_TIME_MAX;
        assert_eq!((wanted(&usage, 3), usage.due(now)), (3, Some(later)));
        usage.observe(Some(units(4)), later);
        assert_eq!((wanted(&usage, 4), usage.due(later)), (4, Some(later)));
        usage.settle(later, 9);
        assert_eq!((wanted(&usage, 4), usage.due(later)), (3, Some(later + STORE_TIME_MAX)));
    }

    #[test]
    fn an_object_behind_a_late_watch_is_not_released_twice() {
        let (mut usage, now) = start(0, 1);
        usage.settle(now + STORE_TIME_MAX, 9);
        usage.written(Some(usage.wanted(Some(units(1)))));
        usage.observe(Some(units(1)), now + STORE_TIME_MAX);
        usage.see(units(1), 8);
        usage.see(units(0), 0);
        assert_eq!(wanted(&usage, 1), 1);
    }

    #[test]
    fn an_object_without_a_charge_raises_usage_and_ends_no_later_charge() {
        let (mut usage, now) = start(0, 0);
        usage.see(units(1), 7);
        assert!(usage.note_debt());
        assert_eq!(wanted(&usage, 0), 1);
        usage.written(Some(units(1)));
        usage.forgive_debt();
        usage.observe(Some(units(2)), now);
        assert_eq!(wanted(&usage, 2), 2);
    }

    #[test]
    fn a_decrease_that_was_not_confirmed_hides_no_charge() {
        // The write of 1 was stored, and a charge followed it.
        let (mut usage, now) = start(2, 2);
        usage.see(units(1), 0);
        usage.maybe_written(Some(units(1)));
        usage.observe(Some(units(2)), now);
        assert_eq!(wanted(&usage, 2), 2);
        // Somebody else wrote 1.
        let (mut usage, now) = start(3, 3);
        usage.see(units(1), 0);
        usage.observe(Some(units(2)), now);
        assert_eq!(wanted(&usage, 2), 2);
    }

    #[test]
    fn objects_end_charges_only_after_a_barrier_that_follows_the_first_count() {
        let now = kijabi_common::clock::now();
        let mut usage = Usage::new(units(2), None, now);
        usage.settle(now, 5);
        usage.written(Some(usage.wanted(None)));
        usage.observe(Some(units(3)), now);
        usage.see(units(3), 6);
        usage.see(units(2), 0);
        assert_eq!((wanted(&usage, 3), usage.due(now)), (3, Some(now)));
        usage.settle(now, 7);
        usage.see(units(3), 8);
        assert_eq!(usage.due(now), None);
    }
}
