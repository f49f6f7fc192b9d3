//! The rules of leases and locks, in true time.
//!
//! A renewal counts from when it was sent, and an end from when it was seen. So delays can hide an
//! early end, but never make one up.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{MILLISECOND, SECOND};
use crate::linear::{Key, Violation, Watch, WatchKind};

/// Members count in whole milliseconds.
const ROUNDING: u64 = 10 * MILLISECOND;

/// What its holder knows of a lease that was granted.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// The one key that may be attached to it.
    pub key: Key,
    /// Its time to live, in seconds.
    pub ttl: i64,
    /// When the last acknowledged renewal, or else the grant, was sent.
    pub renewed: u64,
    /// When the key was acknowledged.
    pub attached: Option<u64>,
    /// Whether the key is the holder's place at the lock, which it then has since `attached`.
    pub locks: bool,
    /// When a member answered that the lease does not exist.
    pub missed: Option<u64>,
    /// When its revocation was sent.
    pub revoked: Option<u64>,
}

impl Lease {
    /// Until when its holder may rely on it: the fastest clock since the renewal decides.
    fn safe_until(&self, clocks: &[(u64, i32)]) -> u64 {
        let ttl = self.ttl as u64 * SECOND;
        let first = clocks.partition_point(|(at, _)| *at <= self.renewed).saturating_sub(1);
        let during = clocks[first..].iter().take_while(|(at, _)| *at < self.renewed + ttl);
        let fastest = during.map(|(_, percent)| *percent).fold(0, i32::max) as u64;
        let expiry = (self.renewed + ttl * 100 / (100 + fastest)).saturating_sub(ROUNDING);
        expiry.min(self.revoked.unwrap_or(u64::MAX))
    }
}

/// Checks a run at whose end all leases have had time to expire. `clocks` says, in the order of
/// time, from when the fastest clock was fast by how many percent.
pub(crate) fn check_leases(
    leases: &[Lease],
    watches: &[Watch],
    clocks: &[(u64, i32)],
) -> Vec<Violation> {
    let deletions = deletions(watches);
    let mut violations = Vec::new();
    let mut held = Vec::new();
    for lease in leases {
        let safe_until = lease.safe_until(clocks);
        // A call for the lock that fails takes its key away, too.
        let deleted = lease.attached.and(deletions.get(&lease.key).copied());
        if let Some(ended) = deleted.into_iter().chain(lease.missed).min()
            && ended < safe_until
        {
            let early = Duration::from_micros(safe_until - ended);
            let what = format!("ended {early:.2?} early: {lease:?}");
            violations.push(Violation { rule: "LEASE-1", what });
        }
        let Some(attached) = lease.attached else { continue };
        if deleted.is_none() {
            let what = format!("no watch saw the key go: {lease:?}");
            violations.push(Violation { rule: "LEASE-2", what });
        }
        if lease.locks && attached < safe_until {
            held.push((attached..safe_until, lease));
        }
    }
    held.sort_by_key(|(time, _)| time.start);
    for two in held.windows(2).filter(|two| two[1].0.start < two[0].0.end) {
        violations.push(Violation { rule: "LOCK-1", what: format!("two holders: {two:?}") });
    }
    violations
}

/// When each key was first seen deleted.
fn deletions(watches: &[Watch]) -> BTreeMap<&Key, u64> {
    let mut first = BTreeMap::new();
    for seen in watches.iter().flat_map(|watch| &watch.seen) {
        let WatchKind::Events(events, _) = &seen.kind else { continue };
        for event in events.iter().filter(|event| event.kv.is_none()) {
            let at = first.entry(&event.key).or_insert(seen.at);
            *at = seen.at.min(*at);
        }
    }
    first
}
