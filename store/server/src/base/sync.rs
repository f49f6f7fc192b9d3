//! The locks and atomics that readers and watchers share with the apply loop. Unit tests get
//! stand-ins, with which they explore interleavings.

#[cfg(not(test))]
pub(crate) use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize};

#[cfg(test)]
pub(crate) use kijabi_interleave::sync::{AtomicI64, AtomicU64, AtomicUsize, Mutex, RwLock};
#[cfg(not(test))]
pub(crate) use parking_lot::{Mutex, RwLock};
