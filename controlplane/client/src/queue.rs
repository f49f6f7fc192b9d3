//! A controller's work queue, as in client-go: keys are deduplicated, and no key is processed by
//! two workers at once.
//!
//! A key added while it is being processed is requeued when that work is done.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use kijabi_common::backoff::Backoff;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::limits;
use crate::metrics::QueueMeters;

struct State<K> {
    /// Each with the time at which it became due.
    ready: VecDeque<(K, Instant)>,
    /// Keys that are in `ready`, or will be requeued when done. Bounded by the number of objects.
    dirty: BTreeSet<K>,
    working: BTreeSet<K>,
    later: BTreeMap<(Instant, u64), K>,
    later_at: BTreeMap<K, (Instant, u64)>,
    failures: BTreeMap<K, u32>,
    sequence: u64,
    meters: Option<QueueMeters>,
}

impl<K> Drop for State<K> {
    fn drop(&mut self) {
        if let Some(meters) = &self.meters {
            meters.abandoned(self.dirty.len());
        }
    }
}

/// A deduplicating queue with delays and per-key backoff.
pub struct WorkQueue<K> {
    state: Mutex<State<K>>,
    changed: Notify,
}

impl<K: Ord + Clone> Default for WorkQueue<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord + Clone> WorkQueue<K> {
    /// An empty queue.
    pub fn new() -> Self {
        Self {
            state: Mutex::new(State {
                ready: VecDeque::new(),
                dirty: BTreeSet::new(),
                working: BTreeSet::new(),
                later: BTreeMap::new(),
                later_at: BTreeMap::new(),
                failures: BTreeMap::new(),
                sequence: 0,
                meters: None,
            }),
            changed: Notify::new(),
        }
    }

    /// Counts it in the controller manager's `workqueue_*` metrics from now on.
    pub fn measure(&self, name: &str) {
        let mut state = self.state.lock();
        let meters = QueueMeters::of(name);
        state.dirty.iter().for_each(|_| meters.added());
        state.meters = Some(meters);
    }

    /// Makes `key` due now.
    pub fn add(&self, key: K) {
        self.state.lock().make_ready(key);
        self.changed.notify_one();
    }

    /// Makes `key` due in `wait`, unless it is due sooner already.
    pub fn add_after(&self, key: K, wait: Duration) {
        if wait.is_zero() {
            return self.add(key);
        }
        self.state.lock().schedule(key, clock::now() + wait);
        self.changed.notify_one();
    }

    /// Makes `key` due after its backoff, which doubles with each failure until [`Self::forget`].
    /// Returns the number of consecutive failures.
    pub fn retry(&self, key: K) -> u32 {
        let (wait, failures) = {
            let mut state = self.state.lock();
            let wait = state.backoff(&key);
            (wait, state.failures.get(&key).copied().unwrap_or_default())
        };
        self.add_after(key, wait);
        failures
    }

    /// Resets the backoff of `key`, and returns its number of consecutive failures.
    pub fn forget(&self, key: &K) -> u32 {
        self.state.lock().failures.remove(key).unwrap_or_default()
    }

    /// Waits for the next key that is due. [`Self::done`] must be called for it.
    pub async fn next(&self) -> K {
        loop {
            let notified = self.changed.notified();
            let wake_at = {
                let mut state = self.state.lock();
                if let Some(key) = state.pop(clock::now()) {
                    if !state.ready.is_empty() {
                        self.changed.notify_one();
                    }
                    return key;
                }
                state.later.keys().next().map(|(due, _)| *due)
            };
            match wake_at {
                Some(due) => tokio::select! {
                    () = notified => {}
                    () = tokio::time::sleep_until(due) => {}
                },
                None => notified.await,
            }
        }
    }

    /// Ends the work on `key`; if it was added meanwhile it is due again.
    pub fn done(&self, key: &K) {
        let mut state = self.state.lock();
        state.working.remove(key);
        if state.dirty.contains(key) {
            state.ready.push_back((key.clone(), clock::now()));
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Keys due now.
    pub fn len(&self) -> usize {
        self.state.lock().ready.len()
    }

    /// Whether no key is due now.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<K: Ord + Clone> State<K> {
    fn make_ready(&mut self, key: K) {
        if !self.dirty.insert(key.clone()) {
            return;
        }
        self.meters.iter().for_each(QueueMeters::added);
        if !self.working.contains(&key) {
            self.ready.push_back((key, clock::now()));
        }
    }

    fn schedule(&mut self, key: K, due: Instant) {
        if let Some(&slot) = self.later_at.get(&key) {
            if slot.0 <= due {
                return;
            }
            self.later.remove(&slot);
        }
        self.sequence += 1;
        let slot = (due, self.sequence);
        self.later.insert(slot, key.clone());
        self.later_at.insert(key, slot);
    }

    fn backoff(&mut self, key: &K) -> Duration {
        let failures = self.failures.entry(key.clone()).or_default();
        let wait = Backoff { min: limits::RETRY_BACKOFF_MIN, max: limits::RETRY_BACKOFF_MAX }
            .exact(*failures);
        *failures = failures.saturating_add(1);
        wait
    }

    fn pop(&mut self, now: Instant) -> Option<K> {
        self.promote(now);
        let (key, due) = self.ready.pop_front()?;
        if let Some(meters) = &self.meters {
            meters.taken(now.saturating_duration_since(due));
        }
        self.dirty.remove(&key);
        self.working.insert(key.clone());
        Some(key)
    }

    fn promote(&mut self, now: Instant) {
        while let Some((&(due, sequence), _)) = self.later.first_key_value() {
            if due > now {
                break;
            }
            if let Some(key) = self.later.remove(&(due, sequence)) {
                self.later_at.remove(&key);
                self.make_ready(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_key_added_many_times_is_worked_once() {
        let queue = WorkQueue::new();
        queue.add("a");
        queue.add("a");
        queue.add("b");
        assert_eq!(queue.next().await, "a");
        assert_eq!(queue.next().await, "b");
        assert!(queue.is_empty());
    }

    #[tokio::test]
    async fn a_key_added_during_its_work_comes_back_after_it() {
        let queue = WorkQueue::new();
        queue.add("a");
        let key = queue.next().await;
        queue.add("a");
        assert!(queue.is_empty(), "never worked on twice at once");
        queue.done(&key);
        assert_eq!(queue.next().await, "a");
    }

    #[test]
    fn delays_run_out_in_order_and_the_sooner_wins() {
        let queue = WorkQueue::new();
        let mut state = queue.state.lock();
        let start = clock::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (key, second) in [("late", 9), ("soon", 5), ("late", 7), ("soon", 60)] {
            state.schedule(key, at(second));
        }
        assert_eq!(state.pop(at(4)), None);
        assert_eq!(state.pop(at(5)), Some("soon"));
        assert_eq!(state.pop(at(6)), None);
        assert_eq!(state.pop(at(7)), Some("late"));
        assert_eq!(state.pop(at(99)), None);
    }

    #[test]
    fn backoff_doubles_up_to_its_bound_until_forgotten() {
        let queue = WorkQueue::new();
        let waits = |rounds| -> Vec<u128> {
            (0..rounds).map(|_| queue.state.lock().backoff(&"a").as_millis()).collect()
        };
        assert_eq!(waits(3), [5, 10, 20]);
        assert_eq!(waits(20).last(), Some(&60_000));
        queue.forget(&"a");
        assert_eq!(waits(1), [5]);
    }
}
