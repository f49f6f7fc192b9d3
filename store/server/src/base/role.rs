//! The store's role as of the last applied entry: primary, standby or fenced.
//!
//! A store that never had another role than primary pays one atomic load for each check.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kijabi_proto::standby::{Record, Role};
use tokio::sync::watch;

/// A copy of the state machine's record, which needs none of its locks.
pub(crate) struct RoleCell {
    has_record: AtomicBool,
    record: watch::Sender<Arc<Record>>,
}

/// What a request needs of the store's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Primary,
    /// Data that keeps up with the primary's.
    Copy,
    /// Any data, however old.
    Data,
    Nothing,
}

impl RoleCell {
    pub(crate) fn new(record: Option<&Arc<Record>>) -> Self {
        let has_record = AtomicBool::new(record.is_some());
        Self { has_record, record: watch::Sender::new(record.cloned().unwrap_or_default()) }
    }

    /// Invariant (READ-1): called before the applied index is published, so that a reader who has
    /// waited for that sees a fence.
    pub(crate) fn set(&self, record: Option<&Arc<Record>>) {
        let Some(record) = record else { return };
        self.has_record.store(true, Ordering::SeqCst);
        self.record.send_if_modified(|current| {
            !Arc::ptr_eq(&std::mem::replace(current, Arc::clone(record)), record)
        });
    }

    /// `None` in a store that never was a standby or fenced.
    pub(crate) fn record(&self) -> Option<Arc<Record>> {
        self.has_record.load(Ordering::SeqCst).then(|| Arc::clone(&self.record.borrow()))
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Record>> {
        self.record.subscribe()
    }

    pub(crate) fn is_primary(&self) -> bool {
        self.serves(Need::Primary)
    }

    pub(crate) fn serves(&self, need: Need) -> bool {
        self.record().is_none_or(|record| match record.role() {
            Role::Primary => true,
            _ if need == Need::Nothing => true,
            Role::Standby => need != Need::Primary && record.cluster_id != 0,
            Role::Fenced => need == Need::Data,
        })
    }

    /// The cluster id and the term that clients see, given this cluster's own. A standby shows the
    /// source's term: a client that saw a higher one would reject the source as stale.
    pub(crate) fn public_ids(&self, cluster_id: u64, term: u64) -> (u64, u64) {
        match self.record().filter(|record| record.cluster_id != 0) {
            None => (cluster_id, term),
            Some(record) if record.role() == Role::Standby => {
                (record.cluster_id, record.source.unwrap_or_default().raft_term)
            }
            Some(record) => (record.cluster_id, term.saturating_add(record.term_offset)),
        }
    }
}
