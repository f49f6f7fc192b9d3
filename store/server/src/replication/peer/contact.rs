//! Records when this member last heard from a leader.
//!
//! Raft reports a leader until it learns of another, but clients need to know whether there is one
//! *now*.

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::base::ids::MemberId;

/// The last message from a leader. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct LeaderContact(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    last: Mutex<Option<(MemberId, Instant)>>,
    /// The leader that sent the last message.
    leader: watch::Sender<MemberId>,
}

// === impl LeaderContact ===

impl Default for LeaderContact {
    fn default() -> Self {
        Self(Arc::new(Inner { last: Mutex::default(), leader: watch::Sender::new(MemberId(0)) }))
    }
}

impl LeaderContact {
    /// Records an accepted AppendEntries request, or a snapshot chunk, from `leader`.
    pub(crate) fn record(&self, leader: MemberId) {
        let before = self.0.last.lock().replace((leader, clock::now()));
        if before.is_none_or(|(other, _)| other != leader) {
            self.0.leader.send_replace(leader);
        }
    }

    /// Changes when a message comes from a different leader.
    pub(crate) fn watch(&self) -> watch::Receiver<MemberId> {
        self.0.leader.subscribe()
    }

    /// Whether `leader` was heard from within `max_age`.
    pub(crate) fn is_recent(&self, leader: MemberId, max_age: Duration) -> bool {
        self.0.last.lock().is_some_and(|(id, at)| id == leader && at.elapsed() < max_age)
    }
}
