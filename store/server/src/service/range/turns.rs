//! The threads and the memory that large reads share.
//!
//! A thread is held only while something is read, never while a client is waited for. Small and
//! large reads have pools of their own, so that a small one does not queue behind a large one.
// Differs from etcd: it reads whatever it is asked for, however little memory there is.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kijabi_base::limits::{
    LARGE_RANGES_MAX, RANGE_MEMORY_BYTES_MAX, RANGE_ROWS_BYTES_MAX, RANGE_WAITERS_MAX,
};
use kijabi_base::tasks;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;

/// Memory of a read that counts as light: its buffers and about 30,000 rows.
pub(super) const LIGHT_BYTES_MAX: u64 = 1 << 20;
/// How many times its size a pool may owe to reads that wait; more are refused at once.
const BACKLOG_MAX: u64 = 16;
/// A read of this size, such as that of the largest value, counts only as one of the waiters.
const ONE_PLACE_BYTES_MAX: u64 = 4 << 20;
/// How often a read that waits looks whether it may use the reserve.
const RESERVE_POLL: Duration = Duration::from_millis(250);

pub(super) struct Turns {
    /// For one piece of an answer, or the plan of a light read.
    pub(super) short: Threads,
    /// For a piece of several megabytes. More than there are cores would only delay the short ones.
    pub(super) bulk: Threads,
    /// For the plan of a heavy read.
    long: Threads,
    /// For a pass over all records of a range.
    pub(super) sorting: Threads,
    light: Pool,
    heavy: Pool,
    /// Whole answers, until they are sent.
    pub(super) whole: Pool,
    /// Pieces that are larger than their read has reserved. Nobody waits for it.
    pub(super) ahead: Pool,
    /// For one read of each connection while its pool is taken by slow clients.
    reserve: Pool,
    reserve_users: Arc<Mutex<BTreeSet<u64>>>,
}

/// What a read holds until its last piece is read.
pub(super) struct Memory {
    bytes: OwnedSemaphorePermit,
    /// The connection, if the bytes are of the reserve.
    user: Option<(u64, Arc<Mutex<BTreeSet<u64>>>)>,
}

impl Memory {
    pub(super) fn shrink_to(&mut self, bytes: u64) {
        drop(self.bytes.split(self.bytes.num_permits().saturating_sub(bytes as usize)));
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if let Some((connection, users)) = &self.user {
            users.lock().remove(connection);
        }
    }
}

impl Turns {
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            bulk: Threads(Arc::new(Semaphore::new(cores.min(LARGE_RANGES_MAX)))),
            short: Threads(Arc::new(Semaphore::new(LARGE_RANGES_MAX))),
            long: Threads(Arc::new(Semaphore::new(LARGE_RANGES_MAX / 2))),
            sorting: Threads(Arc::new(Semaphore::new(LARGE_RANGES_MAX / 2))),
            light: Pool::new(RANGE_MEMORY_BYTES_MAX),
            heavy: Pool::new(RANGE_ROWS_BYTES_MAX),
            ahead: Pool::new(RANGE_MEMORY_BYTES_MAX),
            whole: Pool::new(RANGE_MEMORY_BYTES_MAX / 2),
            reserve: Pool::new(RANGE_MEMORY_BYTES_MAX / 2),
            reserve_users: Arc::default(),
        }
    }

    /// Memory for a read, if there is some now. The member's own reads have connection 0.
    pub(super) fn try_take(&self, bytes: u64, connection: u64) -> Option<Memory> {
        if let Some(bytes) = self.class(bytes).0.try_take(bytes) {
            return Some(Memory { bytes, user: None });
        }
        if connection == 0 || bytes > ONE_PLACE_BYTES_MAX {
            return None;
        }
        let bytes = self.reserve.try_take(bytes)?;
        let is_first = self.reserve_users.lock().insert(connection);
        is_first
            .then(|| Memory { bytes, user: Some((connection, Arc::clone(&self.reserve_users))) })
    }

    pub(super) async fn take(&self, bytes: u64, connection: u64) -> Result<Memory, Error> {
        if let Some(memory) = self.try_take(bytes, connection) {
            return Ok(memory);
        }
        let mut queued = pin!(self.class(bytes).0.take(bytes));
        loop {
            if let Ok(taken) = tokio::time::timeout(RESERVE_POLL, &mut queued).await {
                return Ok(Memory { bytes: taken?, user: None });
            }
            if let Some(memory) = self.try_take(bytes, connection) {
                return Ok(memory);
            }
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
pub(in crate::service) struct Pool {
    size: u64,
    free: Arc<Semaphore>,
    /// [`RANGE_WAITERS_MAX`] places, of which a large read takes several.
    queue: Arc<Semaphore>,
}

impl Pool {
    pub(in crate::service) fn new(size: u64) -> Self {
        let free = Arc::new(Semaphore::new(size as usize));
        Self { size, free, queue: Arc::new(Semaphore::new(RANGE_WAITERS_MAX)) }
    }

    /// Waits for so many bytes; who asks for more than there is gets all of it.
    pub(in crate::service) async fn take(&self, bytes: u64) -> Result<OwnedSemaphorePermit, Error> {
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

    pub(super) fn free_bytes(&self) -> u64 {
        self.free.available_permits() as u64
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
