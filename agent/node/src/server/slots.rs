//! Shares the node server among its clients, so that none of them can lock the others out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kijabi_net::shares::Shares;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::limits::{SERVER_ANONYMOUS_MAX, SERVER_CONNECTIONS_MAX, SERVER_STREAMS_MAX};

/// A slot of a source address or of a namespace.
pub(super) type Slot = kijabi_net::shares::Slot<String>;

/// The connections and streams of a server.
pub(super) struct Slots {
    /// Connections without an authorized request so far, by source and age.
    anonymous: Mutex<BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>>,
    accepted: AtomicU64,
    /// The other connections, by source.
    authorized: Arc<Shares<String>>,
    /// Logs, commands and forwarded ports, by the pod's namespace.
    streams: Arc<Shares<String>>,
}

impl Slots {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            anonymous: Mutex::default(),
            accepted: AtomicU64::new(0),
            authorized: Shares::new(SERVER_CONNECTIONS_MAX),
            streams: Shares::new(SERVER_STREAMS_MAX),
        })
    }

    /// Takes a new connection. With too many anonymous ones, the source that has most loses its oldest.
    pub(super) fn accept(self: &Arc<Self>, source: IpAddr) -> Arc<Connection> {
        let id = self.accepted.fetch_add(1, Ordering::Relaxed);
        let evicted = CancellationToken::new();
        let mut anonymous = self.anonymous.lock();
        if anonymous.values().map(BTreeMap::len).sum::<usize>() >= SERVER_ANONYMOUS_MAX
            && let Some(most) = anonymous.values_mut().max_by_key(|it| it.len())
            && let Some((_, oldest)) = most.pop_first()
        {
            oldest.cancel();
        }
        anonymous.entry(source).or_default().insert(id, evicted.clone());
        Arc::new(Connection { slots: self.clone(), source, id, evicted, slot: Mutex::default() })
    }
}

/// One connection's place in the server.
pub(super) struct Connection {
    slots: Arc<Slots>,
    source: IpAddr,
    id: u64,
    /// Cancelled when the connection has to make room.
    pub(super) evicted: CancellationToken,
    slot: Mutex<Option<Slot>>,
}

impl Connection {
    /// Notes an authorized request. False: its source has too many connections.
    pub(super) fn authorize(&self) -> bool {
        let mut slot = self.slot.lock();
        if slot.is_none() {
            *slot = self.slots.authorized.take(self.source.to_string());
            if slot.is_some() {
                self.leave_anonymous();
            }
        }
        slot.is_some()
    }

    /// A slot for a stream of a pod in this namespace.
    pub(super) fn stream(&self, namespace: &str) -> Option<Slot> {
        self.slots.streams.take(namespace.to_owned())
    }

    fn leave_anonymous(&self) {
        let mut anonymous = self.slots.anonymous.lock();
        if let Some(own) = anonymous.get_mut(&self.source) {
            own.remove(&self.id);
            if own.is_empty() {
                anonymous.remove(&self.source);
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.leave_anonymous();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_connections_push_out_only_their_own() {
        let slots = Slots::new();
        let (quiet, busy) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let (other, authorized) = (slots.accept(quiet), slots.accept(busy));
        assert!(authorized.authorize());
        let many: Vec<_> = (0..2 * SERVER_ANONYMOUS_MAX).map(|_| slots.accept(busy)).collect();
        let open = many.iter().filter(|it| !it.evicted.is_cancelled()).count();
        assert_eq!(open, SERVER_ANONYMOUS_MAX - 1);
        assert!(!other.evicted.is_cancelled() && !authorized.evicted.is_cancelled());
        drop((many, other));
        assert!(slots.anonymous.lock().is_empty());
    }
}
