//! Fair queuing within one priority level.
//!
//! A dispatched request advances its queue's virtual clock by its estimated work. The queue with
//! the earliest clock goes next, so flows get equal shares however many requests they send.

use std::collections::{BTreeMap, VecDeque};

use kijabi_common::clock::Instant;

use super::demand::Demand;
use super::shuffle_sharding::deal;

/// The estimated duration of a request in seconds, corrected when it finishes.
const ESTIMATED_SECONDS: f64 = 60.0;

/// A level's queuing configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Queuing {
    /// 0 rejects instead of queuing.
    pub(super) queues: u32,
    pub(super) hand: u32,
    pub(super) length_max: usize,
}

/// A request's queue, or `None` if the level has no queues.
pub(super) type QueueIndex = Option<u32>;

#[derive(Debug)]
struct Waiter<W> {
    id: u64,
    width: usize,
    handle: W,
}

#[derive(Debug)]
struct Queue<W> {
    waiting: VecDeque<Waiter<W>>,
    /// Executing requests from this queue.
    served: usize,
    clock: f64,
}

/// The outcome for a new request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    Dispatched(QueueIndex),
    /// The queue and the waiter's ID.
    Queued(u32, u64),
    /// The queue is full, or the level does not queue.
    Refused,
}

/// The state of a level.
#[derive(Debug)]
pub(super) struct Queues<W> {
    pub(super) queuing: Queuing,
    /// The concurrency limit.
    pub(super) seats: usize,
    pub(super) is_exempt: bool,
    pub(super) demand: Demand,
    used: usize,
    wanted: usize,
    /// The active queues.
    all: BTreeMap<u32, Queue<W>>,
    /// The virtual time of a queue that was always active.
    clock: f64,
    at: Instant,
    waiters: u64,
}

impl<W> Queues<W> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            queuing: Queuing::default(),
            seats: 0,
            is_exempt: false,
            demand: Demand::new(now),
            used: 0,
            wanted: 0,
            all: BTreeMap::new(),
            clock: 0.0,
            at: now,
            waiters: 0,
        }
    }

    /// Seats that are taken.
    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Requests that wait.
    pub(super) fn waiting(&self) -> usize {
        self.all.values().map(|queue| queue.waiting.len()).sum()
    }

    /// Advances the virtual time, which runs slower the more queues share the seats.
    fn advance(&mut self, now: Instant) {
        let seconds = now.duration_since(self.at).as_secs_f64();
        self.clock += seconds * self.used.min(self.seats) as f64 / self.all.len().max(1) as f64;
        self.at = now;
    }

    fn want(&mut self, more: usize, less: usize, now: Instant) {
        self.wanted = (self.wanted + more).saturating_sub(less);
        self.demand.set(self.wanted, now);
    }

    /// A request that is wider than all seats gets in when it is alone.
    fn fits(&self, width: usize) -> bool {
        self.is_exempt || self.used + width <= self.seats || (self.used == 0 && self.seats > 0)
    }

    /// Dispatches, queues or rejects a request. If it is queued, `next` returns `handle` later.
    pub(super) fn arrive(&mut self, flow: u64, width: usize, handle: W, now: Instant) -> Arrival {
        self.advance(now);
        let Queuing { queues, hand, length_max } = self.queuing;
        if self.is_exempt || queues == 0 {
            if !self.fits(width) {
                return Arrival::Refused;
            }
            self.used += width;
            self.want(width, 0, now);
            return Arrival::Dispatched(None);
        }
        let load = |queue: &u32| {
            self.all.get(queue).map_or((0, 0), |queue| (queue.waiting.len(), queue.served))
        };
        let index = deal(flow, queues, hand).into_iter().min_by_key(load).unwrap_or_default();
        let is_idle = self.all.values().all(|queue| queue.waiting.is_empty());
        let can_go = is_idle && self.fits(width);
        let clock = self.clock;
        let fresh = || Queue { waiting: VecDeque::new(), served: 0, clock };
        let queue = self.all.entry(index).or_insert_with(fresh);
        if can_go {
            queue.served += 1;
            queue.clock += ESTIMATED_SECONDS * width as f64;
            self.used += width;
            self.want(width, 0, now);
            return Arrival::Dispatched(Some(index));
        }
        if queue.waiting.len() >= length_max {
            self.forget_if_idle(index);
            return Arrival::Refused;
        }
        self.waiters += 1;
        let id = self.waiters;
        queue.waiting.push_back(Waiter { id, width, handle });
        self.want(width, 0, now);
        Arrival::Queued(index, id)
    }

    /// Removes a request from its queue, unless it was already dispatched.
    pub(super) fn cancel(&mut self, index: u32, id: u64, now: Instant) {
        self.advance(now);
        let Some(queue) = self.all.get_mut(&index) else { return };
        let Some(at) = queue.waiting.iter().position(|waiter| waiter.id == id) else { return };
        let width = queue.waiting.remove(at).map_or(0, |waiter| waiter.width);
        self.want(0, width, now);
        self.forget_if_idle(index);
    }

    /// Releases the seats of a request that ran for `seconds`.
    pub(super) fn leave(&mut self, index: QueueIndex, width: usize, seconds: f64, now: Instant) {
        self.advance(now);
        self.used = self.used.saturating_sub(width);
        self.want(0, width, now);
        let Some(index) = index else { return };
        if let Some(queue) = self.all.get_mut(&index) {
            queue.served = queue.served.saturating_sub(1);
            // Replace the estimate with the actual duration.
            queue.clock -= (ESTIMATED_SECONDS - seconds) * width as f64;
        }
        self.forget_if_idle(index);
    }

    fn forget_if_idle(&mut self, index: u32) {
        let is_idle = |queue: &Queue<W>| queue.waiting.is_empty() && queue.served == 0;
        if self.all.get(&index).is_some_and(is_idle) {
            self.all.remove(&index);
        }
    }

    /// Dispatches the waiters that fit now. Returns each with its width and queue.
    pub(super) fn next(&mut self, now: Instant) -> Vec<(W, usize, QueueIndex)> {
        self.advance(now);
        let mut served = Vec::new();
        loop {
            let waiting = self.all.iter().filter(|(_, queue)| !queue.waiting.is_empty());
            let next = waiting.min_by(|(_, a), (_, b)| a.clock.total_cmp(&b.clock));
            let Some((index, width)) =
                next.and_then(|(index, queue)| Some((*index, queue.waiting.front()?.width)))
            else {
                return served;
            };
            // Narrower requests must not overtake, or a wide one would starve.
            if !self.fits(width) {
                return served;
            }
            let Some(queue) = self.all.get_mut(&index) else { return served };
            let Some(waiter) = queue.waiting.pop_front() else { return served };
            queue.served += 1;
            queue.clock += ESTIMATED_SECONDS * width as f64;
            self.used += width;
            served.push((waiter.handle, width, Some(index)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kijabi_common::clock;

    use super::*;

    fn queues(seats: usize, length_max: usize) -> Queues<&'static str> {
        let mut queues = Queues::new(clock::now());
        queues.queuing = Queuing { queues: 8, hand: 1, length_max };
        queues.seats = seats;
        queues
    }

    #[tokio::test]
    async fn a_flow_that_sends_little_is_not_behind_one_that_sends_much() {
        let (mut all, start) = (queues(1, 50), clock::now());
        assert!(matches!(all.arrive(1, 1, "much", start), Arrival::Dispatched(Some(1))));
        for _ in 0..20 {
            assert!(matches!(all.arrive(1, 1, "much", start), Arrival::Queued(1, _)));
        }
        all.arrive(2, 1, "little", start);
        let mut order = Vec::new();
        let mut now = start;
        let mut index = Some(1);
        while order.len() < 4 {
            now += Duration::from_secs(1);
            all.leave(index, 1, 1.0, now);
            let next = all.next(now);
            assert_eq!(next.len(), 1);
            index = next[0].2;
            order.push(next[0].0);
        }
        assert!(order[..2].contains(&"little"), "{order:?}");
    }

    #[tokio::test]
    async fn seats_and_queue_lengths_are_limited() {
        let (mut all, now) = (queues(3, 1), clock::now());
        assert_eq!(all.arrive(0, 2, "a", now), Arrival::Dispatched(Some(0)));
        let Arrival::Queued(0, id) = all.arrive(0, 2, "b", now) else { panic!("it has to wait") };
        assert_eq!(all.arrive(0, 1, "c", now), Arrival::Refused);
        // A narrow one does not overtake.
        assert!(matches!(all.arrive(1, 1, "d", now), Arrival::Queued(1, _)));
        assert!(all.next(now).len() <= 1);
        all.cancel(0, id, now);
        all.leave(Some(0), 2, 0.0, now);
        all.next(now);
        assert_eq!((all.used(), all.waiting()), (1, 0));
        all.leave(Some(1), 1, 0.0, now);
        assert_eq!((all.used(), all.all.len()), (0, 0));
        // One that wants more than there is gets it when it is alone.
        assert_eq!(all.arrive(0, 9, "e", now), Arrival::Dispatched(Some(0)));
    }

    #[tokio::test]
    async fn levels_without_queues_refuse_and_the_exempt_never() {
        let (mut all, now) = (queues(1, 1), clock::now());
        all.queuing = Queuing::default();
        assert_eq!(all.arrive(0, 1, "a", now), Arrival::Dispatched(None));
        assert_eq!(all.arrive(0, 1, "b", now), Arrival::Refused);
        all.is_exempt = true;
        assert_eq!(all.arrive(0, 1, "c", now), Arrival::Dispatched(None));
        assert_eq!(all.used(), 2);
    }
}
