//! The health of this member's disk and data: stalls, I/O errors and corruption. Any component may
//! report them; the health endpoints and the watchdog read them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use kijabi_common::tasks::Shutdown;
use kijabi_disk::fault::{Fault, Kind};
use parking_lot::Mutex;

/// Election timeouts for which I/O errors must last before they count as damage.
pub(crate) const IO_ERROR_TIMEOUTS: u32 = 30;
const DIVERGED: &str = "its digest differs from the majority's";

/// The disk operation that is stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stall {
    #[error("a write to the raft log does not complete")]
    Log,
    #[error("committed entries are not applied")]
    Apply,
    #[error("a snapshot does not complete")]
    Snapshot,
    #[error("reads fail")]
    Read,
}

/// The result of the last verification of the files.
#[derive(Clone, Debug, Default)]
pub(crate) enum ScrubResult {
    #[default]
    Healthy,
    /// A read failed, possibly transiently.
    Unconfirmed(Fault),
    Damaged(Fault),
}

/// Clones share state.
#[derive(Clone, Debug, Default)]
pub(crate) struct StorageHealth(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    scrub_result: Mutex<ScrubResult>,
    /// The damage for which the member is stopping.
    fatal: OnceLock<Fault>,
    stall: Mutex<Option<Stall>>,
}

impl StorageHealth {
    pub(crate) fn report_scrub(&self, scrub_result: ScrubResult) {
        match (
            std::mem::replace(&mut *self.0.scrub_result.lock(), scrub_result.clone()),
            scrub_result,
        ) {
            (ScrubResult::Healthy | ScrubResult::Unconfirmed(_), ScrubResult::Damaged(reason)) => {
                tracing::error!(why = %reason, "found damage in this member's data");
            }
            (ScrubResult::Damaged(_), ScrubResult::Healthy) => {
                tracing::warn!("this member's data can be read again; it needs no repair");
            }
            _ => {}
        }
    }

    pub(crate) fn scrub_result(&self) -> ScrubResult {
        self.0.scrub_result.lock().clone()
    }

    /// Records that the data is readable but has diverged. A clean scrub does not clear this.
    pub(crate) fn report_divergence(&self) {
        if self.0.fatal.set(Fault::new(Kind::Corrupt, DIVERGED)).is_ok() {
            tracing::error!(why = DIVERGED, "found damage in this member's data");
        }
    }

    /// Pins a fault until the member has stopped, so that recovery runs afterwards.
    pub(crate) fn set_fatal(&self, fault: Fault) {
        self.0.fatal.get_or_init(|| fault);
    }

    /// The confirmed damage, if any.
    pub(crate) fn damage(&self) -> Option<Fault> {
        match self.scrub_result() {
            ScrubResult::Damaged(fault) => Some(fault),
            _ => self.0.fatal.get().cloned(),
        }
    }

    /// Whether another member may be repaired from this one.
    pub(crate) fn is_repair_source(&self) -> bool {
        matches!(self.scrub_result(), ScrubResult::Healthy) && self.0.fatal.get().is_none()
    }

    pub(crate) fn report_stall(&self, stall: Option<Stall>) {
        if std::mem::replace(&mut *self.0.stall.lock(), stall) == stall {
            return;
        }
        match stall {
            Some(reason) => tracing::warn!(why = %reason, "the disk is stalled"),
            None => tracing::info!("the disk works again"),
        }
    }

    pub(crate) fn stall(&self) -> Option<Stall> {
        *self.0.stall.lock()
    }
}

/// Whether this member may serve. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct Integrity(Arc<IntegrityState>);

#[derive(Debug)]
struct IntegrityState {
    corrupt: AtomicBool,
    /// Stops serving when corruption is found.
    serving: Shutdown,
}

impl Integrity {
    /// `member` is the whole member's shutdown signal.
    pub(crate) fn new(member: &Shutdown) -> Self {
        let serving = member.child();
        Self(Arc::new(IntegrityState { corrupt: AtomicBool::new(false), serving }))
    }

    /// Whether the data is known to be corrupt.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.0.corrupt.load(Ordering::Acquire)
    }

    /// Triggered when the member stops, or stops serving because of corruption.
    pub(crate) fn serving(&self) -> Shutdown {
        self.0.serving.clone()
    }

    /// Marks the data as corrupt and stops serving.
    pub(crate) fn mark_corrupt(&self) {
        self.0.corrupt.store(true, Ordering::Release);
        self.0.serving.trigger();
    }
}
