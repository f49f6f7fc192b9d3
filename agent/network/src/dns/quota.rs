//! A bound on concurrent work of which one client can take only a part, so that a pod cannot keep its
//! neighbours from resolving names.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// One client gets at most the total divided by this.
const CLIENT_SHARE: usize = 4;

#[derive(Debug)]
pub(super) struct Quota {
    total: usize,
    used: Mutex<BTreeMap<IpAddr, usize>>,
}

/// One unit of a quota, returned when it is dropped.
pub(super) struct Permit(Arc<Quota>, IpAddr);

impl Quota {
    pub(super) fn new(total: usize) -> Arc<Self> {
        Arc::new(Self { total, used: Mutex::default() })
    }

    pub(super) fn try_acquire(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let mut used = self.used.lock();
        let own = used.get(&client).copied().unwrap_or(0);
        if own >= self.total / CLIENT_SHARE || used.values().sum::<usize>() >= self.total {
            return None;
        }
        used.insert(client, own + 1);
        Some(Permit(self.clone(), client))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.0.used.lock();
        if let Some(own @ 2..) = used.remove(&self.1) {
            used.insert(self.1, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_a_share_of_the_total() {
        let quota = Quota::new(8);
        let take = |client: u8| -> Vec<Permit> {
            (0..9).filter_map(|_| quota.try_acquire([10, 0, 0, client].into())).collect()
        };
        let held = [1, 2, 3, 4, 5].map(take);
        assert_eq!(held.each_ref().map(Vec::len), [2, 2, 2, 2, 0]);
        drop(held);
        assert!(quota.used.lock().is_empty());
    }
}
