//! Whether this machine's store had a quorum when a peer was recovered or restored, and has kept it.
//!
//! If so, the peer runs a copy of a cluster that was never lost. Pure; times are milliseconds since
//! 1970, because a machine that is suspended has to see a gap.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::machine::place::Absence;

/// A quorum that is confirmed again within this time counts as unbroken, as over an election.
const GAP_MAX: u64 = 30_000;
/// The same for what is saved, which has to outlast a reboot.
const OUTAGE_MAX: u64 = 600_000;
const ABSENCES_MAX: usize = 64;

/// The quorum as this process has seen it.
#[derive(Debug, Default)]
pub(super) struct Quorum {
    since: u64,
    confirmed: u64,
    /// The peers that have answered as members since then.
    members: BTreeSet<SocketAddr>,
}

impl Quorum {
    /// Notes that there is a quorum `now`, and for each peer whether it has answered as a member.
    pub(super) fn confirm(
        &mut self,
        now: u64,
        peers: impl IntoIterator<Item = (SocketAddr, bool)>,
        saved: &mut Vec<Absence>,
    ) {
        if !self.lasts(now) {
            *self = Self { since: now, confirmed: now, members: BTreeSet::new() };
        }
        if !is_recent(saved, now) {
            saved.clear();
        }
        let before = std::mem::replace(&mut self.confirmed, now);
        for (peer, is_member) in peers {
            if is_member {
                self.members.insert(peer);
                saved.retain(|it| it.peer != peer);
            } else if let Some(open) =
                saved.iter_mut().find(|it| (it.peer, it.until) == (peer, before))
            {
                open.until = now;
            } else {
                saved.push(Absence { peer, from: before, until: now });
            }
        }
        saved.drain(..saved.len().saturating_sub(ABSENCES_MAX));
    }

    /// Whether the quorum has outlasted the start of another store at `peer`. That was at `began` by
    /// the peer's clock, which is not needed if this process has seen the peer as a member.
    pub(super) fn has_outlasted(
        &self,
        peer: SocketAddr,
        began: u64,
        now: u64,
        saved: &[Absence],
    ) -> bool {
        let has_seen = self.members.contains(&peer) || (self.since..now + GAP_MAX).contains(&began);
        let covers = |it: &Absence| it.peer == peer && (it.from..=it.until).contains(&began);
        (self.lasts(now) && has_seen) || (is_recent(saved, now) && saved.iter().any(covers))
    }

    fn lasts(&self, now: u64) -> bool {
        now.abs_diff(self.confirmed) <= GAP_MAX
    }
}

fn is_recent(saved: &[Absence], now: u64) -> bool {
    saved.iter().any(|it| now.abs_diff(it.until) <= OUTAGE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_that_ran_through_the_recovery_outlasts_it() {
        let (peer, at) = (SocketAddr::from(([192, 0, 2, 3], 2380)), |it: u64| (it + 9_000) * 1_000);
        // The seconds with a quorum, the last one with the peer, and its recovery by its own clock.
        for (runs, left, began, expected, why) in [
            (&[(0, 300)][..], 50, 100, true, "it never stopped"),
            (&[(0, 300)], 50, 90_000, true, "the peer's clock is wrong"),
            (&[(0, 60), (120, 300)], 50, 200, true, "a reboot before the recovery"),
            (&[(0, 200), (300, 310)], 50, 100, true, "a reboot after it"),
            (&[(0, 50), (200, 300)], 50, 100, false, "lost machines have returned"),
            (&[(0, 50), (200, 300)], 50, 30, false, "the same, with a clock that is behind"),
            (&[(0, 80), (200, 300)], 50, 100, false, "the peer had stopped first"),
            (&[(0, 200), (5_000, 5_100)], 50, 100, false, "it was given up later"),
        ] {
            let (mut quorum, mut saved) = (Quorum::default(), Vec::new());
            for second in runs.iter().flat_map(|(from, to)| (*from..=*to).step_by(5)) {
                quorum.confirm(at(second), [(peer, second <= left)], &mut saved);
            }
            let found = quorum.has_outlasted(peer, at(began), quorum.confirmed, &saved);
            assert_eq!(found, expected, "{why}");
            assert!(saved.len() <= runs.len(), "{why}");
        }
    }
}
