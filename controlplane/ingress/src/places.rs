//! Shares the bounded number of connections among clients.
//!
//! A client gets another connection while it holds fewer than are free. So a proxy in front of the
//! cluster can use half of them, and no client can use up the rest.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::metrics::{CONNECTIONS, CONNECTIONS_REFUSED};

/// The number of free places, and how many each client holds.
#[derive(Debug)]
pub(crate) struct Places(Mutex<(usize, BTreeMap<IpAddr, usize>)>);

/// One connection's place, which is free again when dropped.
#[derive(Debug)]
pub(crate) struct Place(Arc<Places>, IpAddr);

impl Places {
    pub(crate) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new((count, BTreeMap::new()))))
    }

    pub(crate) fn take(self: &Arc<Self>, client: IpAddr) -> Option<Arc<Place>> {
        // One IPv6 host has a whole /64 to choose from.
        let client = match client {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            IpAddr::V4(_) => client,
        };
        let (free, held) = &mut *self.0.lock();
        if held.get(&client).copied().unwrap_or(0) >= *free {
            CONNECTIONS_REFUSED.inc();
            return None;
        }
        *free -= 1;
        *held.entry(client).or_default() += 1;
        CONNECTIONS.inc();
        Some(Arc::new(Place(self.clone(), client)))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let (free, held) = &mut *self.0.0.lock();
        *free += 1;
        match held.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(held.remove(&self.1)),
        }
        CONNECTIONS.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greedy_client_leaves_room_for_others() {
        let places = Places::new(64);
        let grab = |client: &str| -> Vec<_> {
            (0..100).filter_map(|_| places.take(client.parse().unwrap())).collect()
        };
        let held = ["2001:db8::1", "2001:db8::2", "192.0.2.1"].map(grab);
        assert_eq!(held.each_ref().map(Vec::len), [32, 0, 16]);
        drop(held);
        assert_eq!(*places.0.lock(), (64, BTreeMap::new()));
    }
}
