//! Decides which pod writes its status next.
//!
//! The namespace with the fewest writes in flight goes first. One namespace may use the whole limit.
//! Its writes can hang in a webhook, so a namespace that has none in flight may exceed the limit by
//! one, until there are twice as many in all.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// What a turn is for, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Status,
    Retry,
    /// Work that only waits for the statuses.
    Spare,
}

/// A waiting pod's place in its namespace, with the number of its arrival.
type Place = (Priority, u64);

/// The pods that wait to write their status. Each has at most one entry.
pub(super) struct StatusQueue {
    limit: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    in_flight: usize,
    arrivals: u64,
    namespaces: BTreeMap<Arc<str>, Namespace>,
    /// The namespaces that have waiting pods, by [`Namespace::rank`].
    order: BTreeMap<(usize, Place), Arc<str>>,
}

#[derive(Default)]
struct Namespace {
    in_flight: usize,
    waiting: BTreeMap<Place, oneshot::Sender<()>>,
}

/// The right to one status write, until it is dropped. The default belongs to no queue.
#[derive(Default)]
pub struct StatusTurn(Option<(Arc<StatusQueue>, Arc<str>, Place)>);

impl StatusQueue {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, state: Mutex::default() })
    }

    /// May be cancelled.
    pub(super) async fn turn(self: &Arc<Self>, namespace: &str, priority: Priority) -> StatusTurn {
        let (namespace, (grant, granted)) = (Arc::<str>::from(namespace), oneshot::channel());
        let turn = {
            let mut state = self.state.lock();
            state.arrivals += 1;
            let place = (priority, state.arrivals);
            state.change(&namespace, |it| drop(it.waiting.insert(place, grant)));
            state.grant(self.limit);
            StatusTurn(Some((self.clone(), namespace, place)))
        };
        let _ = granted.await;
        turn
    }
}

impl Drop for StatusTurn {
    fn drop(&mut self) {
        let Some((queue, namespace, place)) = &self.0 else { return };
        let mut state = queue.state.lock();
        state.change(namespace, |it| {
            if it.waiting.remove(place).is_none() {
                it.in_flight -= 1;
            }
        });
        state.grant(queue.limit);
    }
}

impl State {
    fn grant(&mut self, limit: usize) {
        while let Some((&(own, _), namespace)) = self.order.first_key_value()
            && self.in_flight < if own == 0 { 2 * limit } else { limit }
        {
            let namespace = namespace.clone();
            self.change(&namespace, |it| {
                if let Some((_, grant)) = it.waiting.pop_first() {
                    it.in_flight += 1;
                    // A pod that has just given up returns the turn by dropping it.
                    let _ = grant.send(());
                }
            });
        }
    }

    /// Changes a namespace, and keeps the total and the order in step.
    fn change(&mut self, name: &Arc<str>, change: impl FnOnce(&mut Namespace)) {
        let mut namespace = self.namespaces.remove(name).unwrap_or_default();
        if let Some(rank) = namespace.rank() {
            self.order.remove(&rank);
        }
        self.in_flight -= namespace.in_flight;
        change(&mut namespace);
        self.in_flight += namespace.in_flight;
        self.order.extend(namespace.rank().map(|rank| (rank, name.clone())));
        if namespace.in_flight > 0 || !namespace.waiting.is_empty() {
            self.namespaces.insert(name.clone(), namespace);
        }
    }
}

impl Namespace {
    fn rank(&self) -> Option<(usize, Place)> {
        self.waiting.keys().next().map(|place| (self.in_flight, *place))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::BoxFuture;

    use super::Priority::{Retry, Spare, Status};
    use super::*;

    fn take(queue: &Arc<StatusQueue>, namespace: &str) -> Option<StatusTurn> {
        queue.turn(namespace, Status).now_or_never()
    }

    fn wait<'a>(
        queue: &'a Arc<StatusQueue>,
        namespace: &'a str,
        priority: Priority,
    ) -> BoxFuture<'a, StatusTurn> {
        let mut waiting = queue.turn(namespace, priority).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        waiting
    }

    #[test]
    fn hanging_writes_hold_back_only_their_own_namespace() {
        let queue = StatusQueue::new(4);
        let mut hanging: Vec<_> = (0..60).filter_map(|_| take(&queue, "stuck")).collect();
        assert_eq!(hanging.len(), 4);
        let mut more = wait(&queue, "stuck", Status);
        let first = take(&queue, "other").unwrap();
        // Even a retry goes before the namespace that has more in flight.
        let second = wait(&queue, "other", Retry);
        hanging.truncate(2);
        let second = second.now_or_never().unwrap();
        assert!((&mut more).now_or_never().is_none());
        drop((first, second));
        assert!(more.now_or_never().is_some());
    }

    #[test]
    fn many_namespaces_get_at_most_twice_the_limit() {
        let queue = StatusQueue::new(4);
        let turns: Vec<_> = (0..60).filter_map(|it| take(&queue, &it.to_string())).collect();
        assert_eq!(turns.len(), 8);
    }

    #[test]
    fn turns_go_by_priority_and_then_in_order() {
        let queue = StatusQueue::new(1);
        let mut turn = take(&queue, "a").unwrap();
        let [spare, retry, first, second] =
            [Spare, Retry, Status, Status].map(|it| wait(&queue, "a", it));
        for next in [first, second, retry, spare] {
            drop(turn);
            turn = next.now_or_never().unwrap();
        }
        drop(turn);
    }

    #[test]
    fn a_pod_that_gives_up_leaves_nothing_behind() {
        let queue = StatusQueue::new(1);
        let turn = take(&queue, "a").unwrap();
        let [waiting, granted, last] = [(); 3].map(|()| wait(&queue, "a", Status));
        drop(waiting);
        drop(turn);
        drop(granted);
        assert!(last.now_or_never().is_some());
        let state = queue.state.lock();
        assert_eq!((state.in_flight, state.namespaces.len(), state.order.len()), (0, 0, 0));
    }
}
