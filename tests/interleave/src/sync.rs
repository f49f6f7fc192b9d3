//! Stand-ins for locks and atomics. Outside [`crate::together`] they only delegate.
//!
//! There is no `Deref`, so that a method which is missing here cannot bypass the scheduler.
#![allow(missing_docs, reason = "the originals have the documentation")]

use std::sync::atomic::{self, Ordering};
use std::time::Duration;

use parking_lot::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};

use crate::{concurrent, may_switch, wait_for};

/// Takes a lock without blocking the thread that all jobs share.
fn acquire<G>(attempt: impl FnMut() -> Option<G>, block: impl FnOnce() -> G) -> G {
    if concurrent().is_none() {
        return block();
    }
    may_switch();
    wait_for(attempt)
}

/// In a job, any wait may exceed its timeout.
fn acquire_soon<G>(
    attempt: impl FnOnce() -> Option<G>,
    block: impl FnOnce() -> Option<G>,
) -> Option<G> {
    if concurrent().is_some() { attempt() } else { block() }
}

#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    pub fn is_locked(&self) -> bool {
        may_switch();
        self.0.is_locked()
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        acquire(|| self.0.try_lock(), || self.0.lock())
    }

    pub fn try_lock_for(&self, timeout: Duration) -> Option<MutexGuard<'_, T>> {
        may_switch();
        acquire_soon(|| self.0.try_lock(), || self.0.try_lock_for(timeout))
    }
}

#[derive(Debug, Default)]
pub struct RwLock<T> {
    lock: parking_lot::RwLock<T>,
    /// Jobs that wait to write. As in the real lock they hold up new readers, so that a nested read
    /// can deadlock.
    writers: atomic::AtomicUsize,
}

impl<T> RwLock<T> {
    pub fn new(value: T) -> Self {
        Self { lock: parking_lot::RwLock::new(value), writers: 0.into() }
    }

    fn admit_reader(&self) -> Option<RwLockReadGuard<'_, T>> {
        self.lock.try_read().filter(|_| self.writers.load(Ordering::Relaxed) == 0)
    }

    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        acquire(|| self.admit_reader(), || self.lock.read())
    }

    pub fn try_read(&self) -> Option<RwLockReadGuard<'_, T>> {
        may_switch();
        self.admit_reader()
    }

    pub fn try_read_for(&self, timeout: Duration) -> Option<RwLockReadGuard<'_, T>> {
        acquire_soon(|| self.try_read(), || self.lock.try_read_for(timeout))
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        if concurrent().is_none() {
            return self.lock.write();
        }
        may_switch();
        self.writers.fetch_add(1, Ordering::Relaxed);
        let guard = wait_for(|| self.lock.try_write());
        self.writers.fetch_sub(1, Ordering::Relaxed);
        guard
    }

    pub fn try_write(&self) -> Option<RwLockWriteGuard<'_, T>> {
        may_switch();
        self.lock.try_write()
    }

    pub fn try_write_for(&self, timeout: Duration) -> Option<RwLockWriteGuard<'_, T>> {
        acquire_soon(|| self.try_write(), || self.lock.try_write_for(timeout))
    }
}

/// With the interface of the standard library's lock.
#[derive(Debug, Default)]
pub struct StdRwLock<T>(RwLock<T>);

impl<T> StdRwLock<T> {
    pub fn read(&self) -> std::sync::LockResult<RwLockReadGuard<'_, T>> {
        Ok(self.0.read())
    }

    pub fn write(&self) -> std::sync::LockResult<RwLockWriteGuard<'_, T>> {
        Ok(self.0.write())
    }
}

macro_rules! atomic {
    ($name:ident, $value:ty, $($update:ident),+) => {
        #[derive(Debug, Default)]
        pub struct $name(atomic::$name);

        impl From<$value> for $name {
            fn from(value: $value) -> Self {
                Self::new(value)
            }
        }

        impl $name {
            pub fn new(value: $value) -> Self {
                Self(value.into())
            }

            pub fn get_mut(&mut self) -> &mut $value {
                self.0.get_mut()
            }

            pub fn load(&self, order: Ordering) -> $value {
                may_switch();
                self.0.load(order)
            }

            pub fn store(&self, value: $value, order: Ordering) {
                may_switch();
                self.0.store(value, order);
            }

            $(pub fn $update(&self, value: $value, order: Ordering) -> $value {
                may_switch();
                self.0.$update(value, order)
            })+
        }
    };
}

atomic!(AtomicBool, bool, swap);
atomic!(AtomicI64, i64, swap, fetch_add, fetch_sub);
atomic!(AtomicU64, u64, swap, fetch_add, fetch_sub);
atomic!(AtomicUsize, usize, swap, fetch_add, fetch_sub);
