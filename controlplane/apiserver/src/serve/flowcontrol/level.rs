//! A priority level at run time: dispatches queued requests and computes `Retry-After`. Seats and
//! queue entries are released by drop guards, so cancellation is safe.

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::demand::DemandStats;
use super::queues::{Arrival, QueueIndex, Queues, Queuing};

const RETRY_SECONDS_MAX: u64 = 32;

#[derive(Debug)]
pub(super) struct Level {
    queues: Mutex<Queues<oneshot::Sender<Seat>>>,
    refused: Mutex<Refused>,
}

/// The seats of one request until it is dropped.
#[derive(Debug)]
pub(super) struct Seat {
    level: Arc<Level>,
    index: QueueIndex,
    width: usize,
    since: Instant,
}

/// Removes a request from its queue when dropped.
struct QueueGuard<'a> {
    level: &'a Arc<Level>,
    index: u32,
    id: u64,
}

/// Why a request gets no seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    QueueFull,
    /// The level is full and does not queue.
    Concurrency,
    Timeout,
}

/// Recent rejections, from which `Retry-After` is derived.
#[derive(Debug)]
struct Refused {
    second: Instant,
    count: u64,
    retry: u64,
}

impl Rejection {
    /// The `reason` label.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::QueueFull => "queue-full",
            Self::Concurrency => "concurrency-limit",
            Self::Timeout => "time-out",
        }
    }
}

impl Level {
    pub(super) fn new() -> Arc<Self> {
        let now = clock::now();
        let refused = Mutex::new(Refused { second: now, count: 0, retry: 1 });
        Arc::new(Self { queues: Mutex::new(Queues::new(now)), refused })
    }

    pub(super) fn configure(&self, is_exempt: bool, queuing: Queuing) {
        let mut queues = self.queues.lock();
        (queues.is_exempt, queues.queuing) = (is_exempt, queuing);
    }

    /// Sets the concurrency limit.
    pub(super) fn resize(self: &Arc<Self>, seats: usize) {
        self.queues.lock().seats = seats;
        self.dispatch();
    }

    /// The seat limit, the seats in use and the queued requests.
    pub(super) fn metrics(&self) -> (usize, usize, usize) {
        let queues = self.queues.lock();
        (queues.seats, queues.used(), queues.waiting())
    }

    /// The demand since the last call.
    pub(super) fn take_demand(&self) -> DemandStats {
        self.queues.lock().demand.take(clock::now())
    }

    /// Seats for a request; waits up to `wait_max` for them.
    pub(super) async fn enter(
        self: &Arc<Self>,
        flow: u64,
        width: usize,
        wait_max: Duration,
    ) -> Result<Seat, Rejection> {
        let (sender, mine) = oneshot::channel();
        let now = clock::now();
        let (arrival, has_queues) = {
            let mut queues = self.queues.lock();
            (queues.arrive(flow, width, sender, now), queues.queuing.queues > 0)
        };
        let (index, id) = match arrival {
            Arrival::Dispatched(index) => return Ok(self.seat(index, width)),
            Arrival::Refused if has_queues => return Err(Rejection::QueueFull),
            Arrival::Refused => return Err(Rejection::Concurrency),
            Arrival::Queued(index, id) => (index, id),
        };
        let _queued = QueueGuard { level: self, index, id };
        match tokio::time::timeout(wait_max, mine).await {
            Ok(Ok(seat)) => Ok(seat),
            _ => Err(Rejection::Timeout),
        }
    }

    fn seat(self: &Arc<Self>, index: QueueIndex, width: usize) -> Seat {
        Seat { level: self.clone(), index, width, since: clock::now() }
    }

    fn dispatch(self: &Arc<Self>) {
        let next = self.queues.lock().next(clock::now());
        for (waiter, width, index) in next {
            // If the request was just cancelled, dropping the seat releases it.
            drop(waiter.send(self.seat(index, width)));
        }
    }

    /// Counts a rejection and returns `Retry-After` in seconds, which doubles while many requests
    /// keep being rejected.
    pub(super) fn retry_after(&self) -> u64 {
        let mut refused = self.refused.lock();
        let now = clock::now();
        let seconds = now.duration_since(refused.second).as_secs();
        if seconds >= refused.retry {
            if refused.count >= 3 * refused.retry && seconds < 2 * refused.retry {
                refused.retry = (refused.retry * 2).min(RETRY_SECONDS_MAX);
            } else if refused.count < refused.retry {
                refused.retry = refused.retry.saturating_sub(seconds).max(1);
            }
            (refused.second, refused.count) = (now, 0);
        }
        refused.count += 1;
        refused.retry
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let now = clock::now();
        let seconds = now.duration_since(self.since).as_secs_f64();
        self.level.queues.lock().leave(self.index, self.width, seconds, now);
        self.level.dispatch();
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.level.queues.lock().cancel(self.index, self.id, clock::now());
        // A narrower one may have waited behind it.
        self.level.dispatch();
    }
}

#[cfg(test)]
mod tests {
    use kijabi_common::tasks;

    use super::*;

    const QUEUE_WAIT_MAX: Duration = Duration::from_secs(15);

    fn level(seats: usize) -> Arc<Level> {
        let level = Level::new();
        level.configure(false, Queuing { queues: 4, hand: 2, length_max: 2 });
        level.resize(seats);
        level
    }

    #[tokio::test(start_paused = true)]
    async fn released_seats_go_to_queued_requests() {
        let level = level(1);
        let first = level.enter(1, 1, QUEUE_WAIT_MAX).await.unwrap();
        let waiting = level.clone();
        let second = tasks::spawn("wait", async move { waiting.enter(1, 1, QUEUE_WAIT_MAX).await });
        while level.metrics().2 == 0 {
            tokio::task::yield_now().await;
        }
        drop(first);
        let second = second.await.unwrap().unwrap();
        assert_eq!(level.metrics(), (1, 1, 0));
        // One that waits for too long, and one whose client leaves.
        assert_eq!(level.enter(1, 1, QUEUE_WAIT_MAX).await.unwrap_err(), Rejection::Timeout);
        let left =
            tokio::time::timeout(Duration::from_secs(1), level.enter(1, 1, QUEUE_WAIT_MAX)).await;
        assert!(left.is_err());
        assert_eq!(level.metrics(), (1, 1, 0));
        drop(second);
        assert_eq!(level.metrics(), (1, 0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_of_a_busy_level_are_asked_to_stay_away_longer() {
        let level = level(1);
        let mut last = 0;
        for _ in 0..60 {
            for _ in 0..50 {
                last = level.retry_after();
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(last, RETRY_SECONDS_MAX);
        tokio::time::advance(Duration::from_secs(60)).await;
        level.retry_after();
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(level.retry_after(), 1);
    }
}
