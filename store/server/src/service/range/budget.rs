//! Admission control for large reads: the threads and memory that they share.
//!
//! A thread is held only while reading, never while waiting for a client. Small and large reads
//! have separate pools, which avoids head-of-line blocking.
// Differs from etcd: it has no memory limit for reads.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::tasks;
use kijabi_store_base::limits::{
    LARGE_RANGES_MAX, RANGE_MEMORY_BYTES_MAX, RANGE_ROWS_BYTES_MAX, RANGE_WAITERS_MAX,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::error::Error;

/// Memory of a read that counts as light: its buffers and about 30,000 rows.
pub(super) const LIGHT_BYTES_MAX: u64 = 1 << 20;
/// Backpressure: queued reads may total this multiple of a pool's size; more are rejected at once.
const BACKLOG_MAX: u64 = 16;
/// A read up to this size, such as that of the largest value, takes only one queue slot.
const ONE_SLOT_BYTES_MAX: u64 = 4 << 20;
/// How often a queued read tries the reserve.
const RESERVE_POLL: Duration = Duration::from_millis(250);

pub(super) struct ReadBudget {
    cores: usize,
    /// For one block of a response, or the plan of a light read.
    pub(super) short: ThreadLimit,
    /// For a block of several megabytes. More threads than cores would only delay the short ones.
    pub(super) bulk: ThreadLimit,
    /// For the plan of a heavy read.
    long: ThreadLimit,
    /// For a pass over all records of a range.
    pub(super) sorting: ThreadLimit,
    light: MemoryPool,
    heavy: MemoryPool,
    /// For buffered responses, until they are sent.
    pub(super) buffered: MemoryPool,
    /// For blocks larger than their read has reserved. Never waited for.
    pub(super) readahead: MemoryPool,
    /// For one read of each connection while its pool is taken by slow clients.
    reserve: MemoryPool,
    reserve_users: Arc<Mutex<BTreeSet<u64>>>,
}

/// The memory that a read holds until its last block is read.
pub(super) struct Reservation {
    bytes: OwnedSemaphorePermit,
    /// The connection, if the memory comes from the reserve.
    user: Option<(u64, Arc<Mutex<BTreeSet<u64>>>)>,
}

impl Reservation {
    pub(super) fn shrink_to(&mut self, bytes: u64) {
        drop(self.bytes.split(self.bytes.num_permits().saturating_sub(bytes as usize)));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((connection, users)) = &self.user {
            users.lock().remove(connection);
        }
    }
}

impl ReadBudget {
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            cores,
            bulk: ThreadLimit(Arc::new(Semaphore::new(cores.min(LARGE_RANGES_MAX)))),
            short: ThreadLimit(Arc::new(Semaphore::new(LARGE_RANGES_MAX))),
            long: ThreadLimit(Arc::new(Semaphore::new(LARGE_RANGES_MAX / 2))),
            sorting: ThreadLimit(Arc::new(Semaphore::new(LARGE_RANGES_MAX / 2))),
            light: MemoryPool::new(RANGE_MEMORY_BYTES_MAX),
            heavy: MemoryPool::new(RANGE_ROWS_BYTES_MAX),
            readahead: MemoryPool::new(RANGE_MEMORY_BYTES_MAX),
            buffered: MemoryPool::new(RANGE_MEMORY_BYTES_MAX / 2),
            reserve: MemoryPool::new(RANGE_MEMORY_BYTES_MAX / 2),
            reserve_users: Arc::default(),
        }
    }

    /// Whether two more blocks can be read without taking a core from another one.
    pub(super) fn has_two_free_cores(&self) -> bool {
        let cores = self.cores.min(LARGE_RANGES_MAX);
        let short = LARGE_RANGES_MAX - self.short.0.available_permits();
        let bulk = cores - self.bulk.0.available_permits();
        // Even on one core, a lone read gains by waiting for the disk twice at once.
        short + bulk + 2 <= cores.max(2)
    }

    /// Reserves memory without waiting. Internal reads have connection 0.
    pub(super) fn try_acquire(&self, bytes: u64, connection: u64) -> Option<Reservation> {
        if let Some(bytes) = self.size_class(bytes).0.try_acquire(bytes) {
            return Some(Reservation { bytes, user: None });
        }
        if connection == 0 || bytes > ONE_SLOT_BYTES_MAX {
            return None;
        }
        let bytes = self.reserve.try_acquire(bytes)?;
        let is_first = self.reserve_users.lock().insert(connection);
        is_first.then(|| Reservation {
            bytes,
            user: Some((connection, Arc::clone(&self.reserve_users))),
        })
    }

    pub(super) async fn acquire(&self, bytes: u64, connection: u64) -> Result<Reservation, Error> {
        if let Some(memory) = self.try_acquire(bytes, connection) {
            return Ok(memory);
        }
        let mut queued = pin!(self.size_class(bytes).0.acquire(bytes));
        loop {
            if let Ok(permit) = tokio::time::timeout(RESERVE_POLL, &mut queued).await {
                return Ok(Reservation { bytes: permit?, user: None });
            }
            if let Some(memory) = self.try_acquire(bytes, connection) {
                return Ok(memory);
            }
        }
    }

    /// The memory pool and the planning threads for a read that needs `bytes`.
    pub(super) fn size_class(&self, bytes: u64) -> (&MemoryPool, &ThreadLimit) {
        if bytes <= LIGHT_BYTES_MAX {
            (&self.light, &self.short)
        } else {
            (&self.heavy, &self.long)
        }
    }
}

/// Bounds the number of blocking threads.
pub(super) struct ThreadLimit(Arc<Semaphore>);

impl ThreadLimit {
    /// Runs `work` when a thread is free. Once started, it continues even if the client cancels, so
    /// it should own its memory reservation.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = Arc::clone(&self.0).acquire_owned().await.map_err(|_closed| Error::Stopped)?;
        let done = tasks::blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_panicked| Error::Stopped)?
    }
}

/// A FIFO memory budget, in bytes. Clones share state.
#[derive(Clone)]
pub(in crate::service) struct MemoryPool {
    size: u64,
    free: Arc<Semaphore>,
    /// [`RANGE_WAITERS_MAX`] queue slots, of which a large read takes several.
    queue: Arc<Semaphore>,
}

impl MemoryPool {
    pub(in crate::service) fn new(size: u64) -> Self {
        let free = Arc::new(Semaphore::new(size as usize));
        Self { size, free, queue: Arc::new(Semaphore::new(RANGE_WAITERS_MAX)) }
    }

    /// Waits for `bytes`, capped at the pool's size.
    pub(in crate::service) async fn acquire(
        &self,
        bytes: u64,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let bytes = bytes.min(self.size);
        if let Some(permit) = self.try_acquire(bytes) {
            return Ok(permit);
        }
        let slots = (bytes * RANGE_WAITERS_MAX as u64).div_ceil(self.size * BACKLOG_MAX);
        let slots = if bytes <= ONE_SLOT_BYTES_MAX { 1 } else { slots };
        let _waiting =
            self.queue.try_acquire_many(slots as u32).map_err(|_full| Error::TooManyRequests)?;
        Arc::clone(&self.free)
            .acquire_many_owned(bytes as u32)
            .await
            .map_err(|_closed| Error::Stopped)
    }

    pub(super) fn try_acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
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
        let pool = MemoryPool::new(RANGE_ROWS_BYTES_MAX);
        let _all = pool.acquire(u64::MAX).await.unwrap();
        let mut waiting: Vec<_> =
            (0..RANGE_WAITERS_MAX).map(|_| Box::pin(pool.acquire(3 << 20))).collect();
        for one in &mut waiting {
            assert!(futures::poll!(one).is_pending());
        }
    }

    #[tokio::test]
    async fn reads_wait_for_memory_and_too_large_a_backlog_is_refused_at_once() {
        let budget = ReadBudget::new();
        let pool = budget.size_class(u64::MAX).0;
        let all = pool.acquire(u64::MAX).await.unwrap();
        let mut waiting: Vec<_> =
            (0..BACKLOG_MAX).map(|_| Box::pin(pool.acquire(u64::MAX))).collect();
        for one in &mut waiting {
            assert!(futures::poll!(one).is_pending());
        }
        assert!(matches!(pool.acquire(1).await, Err(Error::TooManyRequests)));
        assert!(pool.has_waiters() && budget.size_class(1).0.try_acquire(1).is_some());
        drop(all);
        for one in waiting {
            assert!(one.await.is_ok());
        }
        assert!(!pool.has_waiters());
    }
}
