//! The locks and atomics of the record cache. Unit tests get stand-ins, with which they explore
//! interleavings.

#[cfg(not(test))]
pub(crate) use std::sync::{
    RwLock,
    atomic::{AtomicBool, AtomicUsize},
};

#[cfg(test)]
pub(crate) use kijabi_interleave::sync::{AtomicBool, AtomicUsize, StdRwLock as RwLock};
