//! Fair sharing of a bounded number of connections, streams or watches.
//!
//! One client can use at most half of the slots that the others leave: the first a half, the next a
//! quarter, and so on.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The number of free slots, and how many each holder has.
#[derive(Debug)]
pub struct Shares<K>(Mutex<(usize, BTreeMap<K, usize>)>);

/// One slot, which is free again when dropped.
#[derive(Debug)]
pub struct Slot<K: Ord>(Arc<Shares<K>>, K);

impl<K> Shares<K> {
    fn lock(&self) -> MutexGuard<'_, (usize, BTreeMap<K, usize>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord + Clone> Shares<K> {
    /// `total` slots, all free.
    pub fn new(total: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new((total, BTreeMap::new()))))
    }

    /// A slot for `holder`, unless it has its share.
    pub fn take(self: &Arc<Self>, holder: K) -> Option<Slot<K>> {
        let (free, held) = &mut *self.lock();
        if held.get(&holder).copied().unwrap_or(0) >= *free {
            return None;
        }
        *free -= 1;
        *held.entry(holder.clone()).or_default() += 1;
        Some(Slot(self.clone(), holder))
    }
}

impl<K: Ord> Drop for Slot<K> {
    fn drop(&mut self) {
        let (free, held) = &mut *self.0.lock();
        *free += 1;
        match held.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(held.remove(&self.1)),
        }
    }
}

/// The client that an address is counted under. A public IPv6 address counts as its /64, since one
/// client can use all of it. Private addresses count singly: nodes and pods share a prefix.
pub fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) if !address.is_unique_local() => {
            Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into()
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_at_most_half_of_the_free_slots() {
        let shares = Shares::new(16);
        let take = |client: &str| -> Vec<_> {
            (0..20).filter_map(|_| shares.take(host(client.parse().unwrap()))).collect()
        };
        let clients = ["2001:db8::1", "2001:db8::2", "192.0.2.1", "::ffff:192.0.2.1", "192.0.2.2"];
        let held = clients.map(take);
        assert_eq!(held.each_ref().map(Vec::len), [8, 0, 4, 0, 2]);
        drop(held);
        assert_eq!(*shares.lock(), (16, BTreeMap::new()));
    }
}
