//! Tracks on the leader how long each follower has been connected, for the strict reconfiguration
//! checks.
//!
//! A new leader has no such history. Followers that respond right after its election count as
//! connected before it, and silence means nothing until all have had time to respond
//! ([`Connectivity::is_known`]).

use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_common::clock::Instant;

use super::check::HEALTH_INTERVAL;
use crate::base::ids::{MemberId, Term};
use crate::replication::consensus::MembershipView;

/// When each follower became connected.
#[derive(Debug)]
pub(crate) struct Connectivity {
    /// Silence after which a member is disconnected.
    timeout: Duration,
    /// When this process bootstrapped the cluster, if it did. No connection is older.
    bootstrapped: Option<Instant>,
    /// The term and start of the current leadership.
    leadership: Option<(Term, Instant)>,
    since: BTreeMap<MemberId, Instant>,
}

// === impl Connectivity ===

impl Connectivity {
    pub(crate) fn new(timeout: Duration, bootstrapped: Option<Instant>) -> Self {
        Self { timeout, bootstrapped, leadership: None, since: BTreeMap::new() }
    }

    /// Called when this member is not the leader.
    pub(crate) fn reset(&mut self) {
        self.leadership = None;
        self.since.clear();
    }

    /// Records which followers are responding.
    pub(crate) fn observe(&mut self, now: Instant, membership: &MembershipView) {
        if self.leadership.is_none_or(|(term, _)| term != membership.term) {
            self.reset();
            self.leadership = Some((membership.term, now));
        }
        let before = now.checked_sub(HEALTH_INTERVAL).unwrap_or(now);
        let voter_since =
            if self.is_new_leader(now) { self.bootstrapped.unwrap_or(before) } else { now };
        let mut since = BTreeMap::new();
        for (id, _) in membership.last_ack_age.iter().filter(|(_, age)| **age < self.timeout) {
            // Differs from etcd: no quorum has relied on a member that does not vote yet, so it
            // only needs to be catching up.
            let first = if membership.voters.contains(id) { voter_since } else { before };
            since.insert(*id, self.since.get(id).copied().unwrap_or(first));
        }
        self.since = since;
    }

    /// The connected followers, with their durations.
    pub(crate) fn connected(&self, now: Instant) -> BTreeMap<MemberId, Duration> {
        let duration = |(id, since): (&MemberId, &Instant)| (*id, now.duration_since(*since));
        self.since.iter().map(duration).collect()
    }

    /// Whether every other voter has responded, or has had time to.
    pub(crate) fn is_known(
        &self,
        now: Instant,
        local_id: MemberId,
        membership: &MembershipView,
    ) -> bool {
        let is_connected = |id: &MemberId| *id == local_id || self.since.contains_key(id);
        !self.is_new_leader(now) || membership.voters.iter().all(is_connected)
    }

    fn is_new_leader(&self, now: Instant) -> bool {
        self.leadership.is_none_or(|(_, started)| now.duration_since(started) < self.timeout)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);
    const NOW: Duration = Duration::ZERO;

    /// The view of leader 1, with voters 1, 2 and 3.
    fn membership(acks: &[(u64, Duration)]) -> MembershipView {
        let mut membership = MembershipView::default();
        membership.term = Term(1);
        membership.voters = [1, 2, 3].map(MemberId).into();
        membership.last_ack_age = acks.iter().map(|(id, age)| (MemberId(*id), *age)).collect();
        membership
    }

    fn start() -> Instant {
        kijabi_common::clock::now() + Duration::from_secs(100)
    }

    #[test]
    fn followers_that_respond_at_election_count_as_long_connected() {
        let start = start();
        let mut connectivity = Connectivity::new(TIMEOUT, None);
        connectivity.observe(start, &membership(&[(2, NOW)]));
        assert!(connectivity.connected(start)[&MemberId(2)] >= HEALTH_INTERVAL);
        // A follower that connects later starts at zero.
        let later = start + Duration::from_secs(10);
        connectivity.observe(later, &membership(&[(2, NOW), (3, NOW)]));
        assert_eq!(connectivity.connected(later)[&MemberId(3)], Duration::ZERO);
        let much_later = later + Duration::from_secs(6);
        connectivity.observe(much_later, &membership(&[(2, 2 * TIMEOUT), (3, NOW)]));
        assert!(connectivity.connected(much_later)[&MemberId(3)] > HEALTH_INTERVAL);
        assert!(
            !connectivity.connected(much_later).contains_key(&MemberId(2)),
            "it has fallen silent"
        );
        connectivity.observe(much_later, &membership(&[(2, NOW)]));
        assert_eq!(
            connectivity.connected(much_later)[&MemberId(2)],
            Duration::ZERO,
            "it begins anew"
        );
        connectivity.reset();
        assert!(connectivity.connected(much_later).is_empty());
    }

    #[test]
    fn connectivity_is_known_once_all_respond_or_time_out() {
        let start = start();
        let mut connectivity = Connectivity::new(TIMEOUT, None);
        assert!(!connectivity.is_known(start, MemberId(1), &membership(&[])));
        connectivity.observe(start, &membership(&[(2, NOW)]));
        assert!(!connectivity.is_known(start, MemberId(1), &membership(&[])));
        assert!(connectivity.is_known(start + TIMEOUT, MemberId(1), &membership(&[])), "3 is down");
        connectivity.observe(start, &membership(&[(2, NOW), (3, NOW)]));
        assert!(connectivity.is_known(start, MemberId(1), &membership(&[])));
    }

    #[test]
    fn connections_in_a_new_cluster_date_from_its_bootstrap() {
        let bootstrapped = start();
        let mut connectivity = Connectivity::new(TIMEOUT, Some(bootstrapped));
        let now = bootstrapped + TIMEOUT;
        connectivity.observe(now, &membership(&[(2, NOW), (4, NOW)]));
        assert_eq!(connectivity.connected(now)[&MemberId(2)], TIMEOUT);
        assert!(
            connectivity.connected(now)[&MemberId(4)] >= HEALTH_INTERVAL,
            "it does not vote yet"
        );
    }
}
