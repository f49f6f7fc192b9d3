//! What is known to be wrong with this member's disk or data. Any part may report it; health and the
//! watchdog read it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use kijabi_base::tasks::Shutdown;
use parking_lot::Mutex;

/// What a disk does not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stall {
    #[error("a write to the raft log does not complete")]
    Log,
    #[error("committed entries are not applied")]
    Apply,
    #[error("a snapshot does not complete")]
    Snapshot,
}

/// Cloning shares.
#[derive(Clone, Debug, Default)]
pub(crate) struct Condition(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    damage: OnceLock<String>,
    stall: Mutex<Option<Stall>>,
}

impl Condition {
    /// The first report counts, and holds until the member starts again.
    pub(crate) fn report_damage(&self, why: impl std::fmt::Display) {
        self.0.damage.get_or_init(|| {
            tracing::error!(%why, "found damage in this member's data");
            why.to_string()
        });
    }

    pub(crate) fn damage(&self) -> Option<&str> {
        self.0.damage.get().map(String::as_str)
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
