//! For how long the other members have been answering the leader.
//!
//! Owns: the moments since when. Must not know: what follows from it (`check.rs`). A newcomer's
//! trap: only a leader knows, and a new one knows of nobody until it has been answered; so who
//! answers right when a leadership begins counts as connected before it, and until everybody has
//! had the time to answer, that somebody has not is no news ([`Links::know`]).

use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_base::clock::Instant;

use super::check::HEALTH_INTERVAL;
use crate::replication::consensus::Roster;

/// The moments.
#[derive(Debug)]
pub(crate) struct Links {
    /// Silence after which a member is disconnected.
    limit: Duration,
    /// When the cluster began, if that was in this process: nobody was connected before.
    founded: Option<Instant>,
    /// The term and the begin of the leadership that is watched.
    led: Option<(u64, Instant)>,
    since: BTreeMap<u64, Instant>,
}

// === impl Links ===

impl Links {
    pub(crate) fn new(limit: Duration, founded: Option<Instant>) -> Self {
        Self { limit, founded, led: None, since: BTreeMap::new() }
    }

    /// This member does not lead.
    pub(crate) fn forget(&mut self) {
        self.led = None;
        self.since.clear();
    }

    /// Takes down who answers this member, which leads.
    pub(crate) fn observe(&mut self, now: Instant, seen: &Roster) {
        if self.led.is_none_or(|(led, _)| led != seen.term) {
            self.forget();
            self.led = Some((seen.term, now));
        }
        let before = now.checked_sub(HEALTH_INTERVAL).unwrap_or(now);
        let at_first = if self.is_new(now) { self.founded.unwrap_or(before) } else { now };
        let mut since = BTreeMap::new();
        for (id, _) in seen.answered.iter().filter(|(_, ago)| **ago < self.limit) {
            // Differs from etcd: nobody has counted on one that does not vote yet, so it need not
            // prove more than that it catches up.
            let first = if seen.voters.contains(id) { at_first } else { before };
            since.insert(*id, self.since.get(id).copied().unwrap_or(first));
        }
        self.since = since;
    }

    /// Who is connected, and for how long.
    pub(crate) fn connected(&self, now: Instant) -> BTreeMap<u64, Duration> {
        let lasting = |(id, since): (&u64, &Instant)| (*id, now.duration_since(*since));
        self.since.iter().map(lasting).collect()
    }

    /// Whether it is known of each other voter if it is connected: it has answered, or has had the
    /// time to.
    pub(crate) fn know(&self, now: Instant, own: u64, seen: &Roster) -> bool {
        let has_answered = |id: &u64| *id == own || self.since.contains_key(id);
        !self.is_new(now) || seen.voters.iter().all(has_answered)
    }

    fn is_new(&self, now: Instant) -> bool {
        self.led.is_none_or(|(_, begun)| now.duration_since(begun) < self.limit)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);
    const NOW: Duration = Duration::ZERO;

    /// What the leader 1 of the voters 1, 2 and 3 sees.
    fn seen(answered: &[(u64, Duration)]) -> Roster {
        let mut seen = Roster::default();
        seen.term = 1;
        seen.voters = BTreeSet::from([1, 2, 3]);
        seen.answered = answered.iter().copied().collect();
        seen
    }

    fn begin() -> Instant {
        kijabi_base::clock::now() + Duration::from_secs(100)
    }

    #[test]
    fn who_answers_from_the_beginning_was_connected_before_it() {
        let begin = begin();
        let mut links = Links::new(LIMIT, None);
        links.observe(begin, &seen(&[(2, NOW)]));
        assert!(links.connected(begin)[&2] >= HEALTH_INTERVAL);
        // Another one comes up later, and has to prove itself.
        let later = begin + Duration::from_secs(10);
        links.observe(later, &seen(&[(2, NOW), (3, NOW)]));
        assert_eq!(links.connected(later)[&3], Duration::ZERO);
        let much_later = later + Duration::from_secs(6);
        links.observe(much_later, &seen(&[(2, 2 * LIMIT), (3, NOW)]));
        assert!(links.connected(much_later)[&3] > HEALTH_INTERVAL);
        assert!(!links.connected(much_later).contains_key(&2), "it has fallen silent");
        links.observe(much_later, &seen(&[(2, NOW)]));
        assert_eq!(links.connected(much_later)[&2], Duration::ZERO, "it begins anew");
        links.forget();
        assert!(links.connected(much_later).is_empty());
    }

    #[test]
    fn a_new_leader_knows_once_all_have_answered_or_had_the_time_to() {
        let begin = begin();
        let mut links = Links::new(LIMIT, None);
        assert!(!links.know(begin, 1, &seen(&[])));
        links.observe(begin, &seen(&[(2, NOW)]));
        assert!(!links.know(begin, 1, &seen(&[])));
        assert!(links.know(begin + LIMIT, 1, &seen(&[])), "3 is down");
        links.observe(begin, &seen(&[(2, NOW), (3, NOW)]));
        assert!(links.know(begin, 1, &seen(&[])));
    }

    #[test]
    fn members_of_a_cluster_that_has_only_begun_are_connected_since_then() {
        let founded = begin();
        let mut links = Links::new(LIMIT, Some(founded));
        let now = founded + LIMIT;
        links.observe(now, &seen(&[(2, NOW), (4, NOW)]));
        assert_eq!(links.connected(now)[&2], LIMIT);
        assert!(links.connected(now)[&4] >= HEALTH_INTERVAL, "it does not vote yet");
    }
}
