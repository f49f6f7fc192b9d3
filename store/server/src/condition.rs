//! What is known to be wrong with this member's disk or data. Any part may report it; health and the
//! watchdog read it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use kijabi_base::tasks::Shutdown;
use kijabi_disk::fault::{Fault, Kind};
use parking_lot::Mutex;

/// Election timeouts for which I/O errors must last before they count as damage.
pub(crate) const IO_ERROR_TIMEOUTS: u32 = 30;
const DIVERGED: &str = "its digest differs from the majority's";

/// What a disk does not complete.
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

/// What the last verification of the files showed.
#[derive(Clone, Debug, Default)]
pub(crate) enum Finding {
    #[default]
    Sound,
    /// A read failed, and may work the next time.
    Unconfirmed(Fault),
    Damaged(Fault),
}

/// Cloning shares.
#[derive(Clone, Debug, Default)]
pub(crate) struct Condition(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    suspicion: Mutex<Option<Fault>>,
    finding: Mutex<Finding>,
    /// The damage for which the member is stopping.
    fatal: OnceLock<Fault>,
    stall: Mutex<Option<Stall>>,
}

impl Condition {
    /// Asks the scrub to verify the files, if this fault may mean damage.
    pub(crate) fn suspect(&self, fault: Fault) {
        if fault.is_damage() {
            *self.0.suspicion.lock() = Some(fault);
        }
    }

    pub(crate) fn take_suspicion(&self) -> Option<Fault> {
        self.0.suspicion.lock().take()
    }

    pub(crate) fn report(&self, finding: Finding) {
        match (std::mem::replace(&mut *self.0.finding.lock(), finding.clone()), finding) {
            (Finding::Sound | Finding::Unconfirmed(_), Finding::Damaged(why)) => {
                tracing::error!(%why, "found damage in this member's data");
            }
            (Finding::Damaged(_), Finding::Sound) => {
                tracing::warn!("this member's data can be read again; it needs no repair");
            }
            _ => {}
        }
    }

    pub(crate) fn finding(&self) -> Finding {
        self.0.finding.lock().clone()
    }

    /// The data is readable but wrong, which no verification of the files takes back.
    pub(crate) fn report_divergence(&self) {
        if self.0.fatal.set(Fault::new(Kind::Corrupt, DIVERGED)).is_ok() {
            tracing::error!(why = DIVERGED, "found damage in this member's data");
        }
    }

    /// Keeps a finding until the member has stopped, so that its recovery follows.
    pub(crate) fn stop_for(&self, fault: Fault) {
        self.0.fatal.get_or_init(|| fault);
    }

    /// Damage that is confirmed.
    pub(crate) fn damage(&self) -> Option<Fault> {
        match self.finding() {
            Finding::Damaged(fault) => Some(fault),
            _ => self.0.fatal.get().cloned(),
        }
    }

    /// Whether nothing speaks against repairing another member from this one.
    pub(crate) fn is_good_copy(&self) -> bool {
        matches!(self.finding(), Finding::Sound) && self.0.fatal.get().is_none()
    }

    pub(crate) fn report_stall(&self, stall: Option<Stall>) {
        if std::mem::replace(&mut *self.0.stall.lock(), stall) == stall {
            return;
        }
        match stall {
            Some(why) => tracing::warn!(%why, "the disk is stalled"),
            None => tracing::info!("the disk works again"),
        }
    }

    pub(crate) fn stall(&self) -> Option<Stall> {
        *self.0.stall.lock()
    }
}

/// Whether this member may serve. Cloning shares.
#[derive(Clone, Debug)]
pub(crate) struct Integrity(Arc<Verdict>);

#[derive(Debug)]
struct Verdict {
    corrupt: AtomicBool,
    /// Ends what is being served when the data is found to be wrong.
    serving: Shutdown,
}

impl Integrity {
    /// Of a member that stops with `member`.
    pub(crate) fn new(member: &Shutdown) -> Self {
        let serving = member.child();
        Self(Arc::new(Verdict { corrupt: AtomicBool::new(false), serving }))
    }

    /// Whether the data is known to be wrong.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.0.corrupt.load(Ordering::Acquire)
    }

    /// Triggered when the member stops, or stops serving because its data is wrong.
    pub(crate) fn serving(&self) -> Shutdown {
        self.0.serving.clone()
    }

    /// The data is wrong: nothing is served any more.
    pub(crate) fn lost(&self) {
        self.0.corrupt.store(true, Ordering::Release);
        self.0.serving.trigger();
    }
}
