//! The threads and the memory that large reads share.
//!
//! A thread is held only while something is read, never while a client is waited for. Small and
//! large reads have pools of their own, so that a small one does not queue behind a large one.
// Differs from etcd: it reads whatever it is asked for, however little memory there is.

use std::sync::Arc;

use kijabi_base::limits::{
    LARGE_RANGES_MAX, RANGE_KEY_BYTES, RANGE_MEMORY_BYTES_MAX, RANGE_ROWS_BYTES_MAX,
    RANGE_WAITERS_MAX,
};
use kijabi_base::tasks;
use kijabi_machine::Error as MachineError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;

/// Memory of a read that counts as light: its buffers and about 30,000 rows.
const LIGHT_BYTES_MAX: u64 = 1 << 20;
/// How many times its size a pool may owe to reads that wait; more are refused at once.
const BACKLOG_MAX: u64 = 16;
/// A read of this size, such as that of the largest value, counts only as one of the waiters.
const ONE_PLACE_BYTES_MAX: u64 = 4 << 20;

pub(super) struct Turns {
    /// For one piece of an answer, or the plan of a light read.
    pub(super) short: Threads,
    /// For work that grows with the range.
    pub(super) long: Threads,
    light: Pool,
    heavy: Pool,
    /// Whole answers, until they are sent.
    pub(super) whole: Pool,
    /// Values, while they are sorted.
    pub(super) values: Pool,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            short: Threads(Arc::new(Semaphore::new(LARGE_RANGES_MAX))),
            long: Threads(Arc::new(Semaphore::new(LARGE_RANGES_MAX / 2))),
            light: Pool::new(RANGE_MEMORY_BYTES_MAX),
            heavy: Pool::new(RANGE_ROWS_BYTES_MAX),
            whole: Pool::new(RANGE_MEMORY_BYTES_MAX),
            values: Pool::new(RANGE_MEMORY_BYTES_MAX),
        }
    }

    /// The pool of a read whose plan and buffers take so many bytes, and where it is planned.
    pub(super) fn class(&self, bytes: u64) -> (&Pool, &Threads) {
        if bytes <= LIGHT_BYTES_MAX {
            (&self.light, &self.short)
        } else {
            (&self.heavy, &self.long)
        }
    }
}

/// The memory for `rows` decoded records of `bytes` together, if they can ever be held.
pub(super) fn decoded_bytes(bytes: u64, rows: usize) -> Result<u64, Error> {
    let bytes = bytes + RANGE_KEY_BYTES * rows as u64;
    if bytes > RANGE_MEMORY_BYTES_MAX {
        Err(MachineError::AnswerTooLarge.into())
    } else {
        Ok(bytes)
    }
}

/// A bound on threads that may block.
pub(super) struct Threads(Arc<Semaphore>);

impl Threads {
    /// Runs `work` when a thread is free. Once begun, it goes on even if the client gives up, so it
    /// should own the memory that it uses.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let turn = Arc::clone(&self.0).acquire_owned().await.map_err(|_closed| Error::Stopped)?;
        let done = tasks::blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(|_panicked| Error::Stopped)?
    }
}

/// Bytes of memory, given out in the order in which they were asked for. Cloning shares.
#[derive(Clone)]
pub(super) struct Pool {
    size: u64,
    free: Arc<Semaphore>,
    /// [`RANGE_WAITERS_MAX`] places, of which a large read takes several.
    queue: Arc<Semaphore>,
}

impl Pool {
    fn new(size: u64) -> Self {
        let free = Arc::new(Semaphore::new(size as usize));
        Self { size, free, queue: Arc::new(Semaphore::new(RANGE_WAITERS_MAX)) }
    }

    /// Waits for so many bytes; who asks for more than there is gets all of it.
    pub(super) async fn take(&self, bytes: u64) -> Result<OwnedSemaphorePermit, Error> {
        let bytes = bytes.min(self.size);
        if let Some(taken) = self.try_take(bytes) {
            return Ok(taken);
        }
        let places = (bytes * RANGE_WAITERS_MAX as u64).div_ceil(self.size * BACKLOG_MAX);
        let places = if bytes <= ONE_PLACE_BYTES_MAX { 1 } else { places };
        let _waiting =
            self.queue.try_acquire_many(places as u32).map_err(|_full| Error::TooManyRequests)?;
        Arc::clone(&self.free)
            .acquire_many_owned(bytes as u32)
            .await
            .map_err(|_closed| Error::Stopped)
    }

    pub(super) fn try_take(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(bytes.min(self.size) as u32).ok()
    }

    /// For a read that can do without: it leaves half of the pool to those that cannot.
    pub(super) fn take_spare(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let is_spare = self.free.available_permits() as u64 >= self.size / 2 + bytes;
        is_spare.then(|| self.try_take(bytes))?
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.queue.available_permits() < RANGE_WAITERS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_burst_of_reads_of_one_large_value_waits() {
        let pool = Pool::new(RANGE_ROWS_BYTES_MAX);
        let _all = pool.take(u64::MAX).await.unwrap();
        let mut waiting: Vec<_> =
            (0..RANGE_WAITERS_MAX).map(|_| Box::pin(pool.take(3 << 20))).collect();
        for one in &mut waiting {
            assert!(futures::poll!(one).is_pending());
        }
    }

    #[tokio::test]
    async fn reads_wait_for_memory_and_too_large_a_backlog_is_refused_at_once() {
        let turns = Turns::new();
        let pool = turns.class(u64::MAX).0;
        let all = pool.take(u64::MAX).await.unwrap();
        let mut waiting: Vec<_> = (0..BACKLOG_MAX).map(|_| Box::pin(pool.take(u64::MAX))).collect();
        for one in &mut waiting {
            assert!(futures::poll!(one).is_pending());
        }
        assert!(matches!(pool.take(1).await, Err(Error::TooManyRequests)));
        assert!(pool.has_waiters() && turns.class(1).0.try_take(1).is_some());
        drop(all);
        for one in waiting {
            assert!(one.await.is_ok());
        }
        assert!(!pool.has_waiters());
    }
}
