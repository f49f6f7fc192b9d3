//! Asks the other voters whether a damaged member may restart empty, and which term and log
//! position it must then honour.
//!
//! Raft requires that a member never votes twice in a term, nor for a log that lacks what it has
//! acknowledged. If its own WAL is lost, the peers supply these bounds: every quorum that it was in
//! contains one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock::{self, Instant};
use kijabi_disk::fault::Fault;
use kijabi_proto::command::MembersResponse;
use kijabi_proto::etcdserverpb::Member;

use super::peers_file::PeersFile;
use crate::base::ids::{MemberId, Term};
use crate::cluster::rpc::MembershipRpc;
use crate::replication::consensus::election::VOTE_TIMEOUTS;
use crate::replication::peer::Peers;
use crate::replication::types::{LogId, Vote};
use crate::store::files::HardStateFloor;

/// Interval between warnings while it waits.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The vote and the last entry of each other voter; `None` for one that has not answered.
type Positions = BTreeMap<MemberId, Option<(Vote, Option<LogId>)>>;

/// `local` is the floor from the member's WAL, if that is intact. `has_waited` is whether every
/// election in which it may have voted is over.
fn compute_floor(
    local: Option<HardStateFloor>,
    positions: &Positions,
    has_waited: bool,
) -> Option<HardStateFloor> {
    let received = || positions.values().flatten();
    let term = received().map(|(vote, _)| vote.leader_id.term).max()?;
    let last = received().filter_map(|(_, last)| *last).max()?;
    let silent = positions.len() - received().count();
    let intersects_every_quorum = silent < positions.len().div_ceil(2);
    if let Some(local) = local {
        // A leader accepts a follower whose log shrank only once enough others confirm its term
        // (`consensus/rollback.rs`). If they cannot, force a new term instead.
        let term = Term(term.max(local.term).0.saturating_add((!intersects_every_quorum).into()));
        return (last >= local.last()).then_some(HardStateFloor { term, ..local });
    }
    // An unresponsive leader may still count this member for entries that no other follower has.
    let (vote, _) = received().next()?;
    let leader_responded = vote.committed
        && received().all(|(other, _)| other == vote)
        && positions.get(&vote.leader_id.voted_for).is_some_and(Option::is_some);
    (silent == 0 || (intersects_every_quorum && leader_responded && has_waited))
        .then_some(HardStateFloor { term, last: (last.leader_id.term, last.index) })
}

/// The member was removed from the cluster meanwhile.
pub(crate) struct Removed;

pub(super) struct PeerProbe {
    saved: PeersFile,
    /// The saved URLs, and those of all voters that any peer has listed.
    urls: BTreeSet<String>,
    remote: MembershipRpc,
    peers: Peers,
    election_timeout: Duration,
    started: Instant,
    report_at: Option<Instant>,
}

impl PeerProbe {
    pub(super) fn new(
        saved: PeersFile,
        remote: MembershipRpc,
        peers: Peers,
        election_timeout: Duration,
    ) -> Self {
        let (urls, started) = (saved.urls.iter().cloned().collect(), clock::now());
        Self { saved, urls, remote, peers, election_timeout, started, report_at: None }
    }

    /// Probes for about `timeout`; `None` if the responses were insufficient.
    pub(super) async fn run(
        &mut self,
        fault: &Fault,
        local: Option<HardStateFloor>,
        timeout: Duration,
    ) -> Result<Option<HardStateFloor>, Removed> {
        if self.report_at.is_none() {
            tracing::warn!(
                why = %fault,
                "repairing this member from the others; it neither votes nor serves until they answer"
            );
        }
        let deadline = clock::now() + timeout;
        while clock::now() < deadline {
            // A candidate syncs its own vote first, and then requests all votes at once.
            let has_waited = self.started.elapsed() > self.election_timeout * (VOTE_TIMEOUTS + 1);
            let (positions, has_healthy_copy) = self.fetch_positions().await?;
            if let Some(floor) =
                compute_floor(local, &positions, has_waited).filter(|_| has_healthy_copy)
            {
                return Ok(Some(floor));
            }
            if Some(clock::now()) >= self.report_at {
                self.report_at = Some(clock::now() + REPORT_INTERVAL);
                tracing::warn!(
                    asked = Vec::from_iter(self.urls.clone()).join(","),
                    answered = positions.values().flatten().count(),
                    "the repair waits for other members to show that they have this member's data: start them"
                );
            }
            tokio::time::sleep(self.election_timeout / 2).await;
        }
        Ok(None)
    }

    /// The positions of all possible voters, and whether one of them is undamaged.
    async fn fetch_positions(&mut self) -> Result<(Positions, bool), Removed> {
        let (local_id, timeout) = (self.saved.identity.member_id, 3 * self.election_timeout);
        let voters = self.voters(timeout).await?;
        self.urls.extend(voters.values().flatten().cloned());
        let requests = voters.into_iter().map(|(id, urls)| {
            let link = (!urls.is_empty()).then(|| self.peers.link(id, &urls));
            let activity = self.peers.activity();
            async move {
                let Some(link) = link else { return (id, None) };
                let position = link.raft_position(local_id, timeout).await;
                (id, position.inspect_err(|status| activity.request_failed(id, status)).ok())
            }
        });
        let received = join_all(requests).await;
        let has_healthy_copy =
            received.iter().any(|(_, it)| it.as_ref().is_some_and(|it| !it.is_damaged));
        let positions = received.into_iter().map(|(id, it)| (id, it.map(|it| (it.vote, it.last))));
        Ok((positions.collect(), has_healthy_copy))
    }

    /// The other voters in a quorum-confirmed member list; without one, all possible voters.
    async fn voters(&self, timeout: Duration) -> Result<Voters, Removed> {
        let (identity, urls) = (self.saved.identity, Vec::from_iter(self.urls.clone()));
        let local_id = identity.member_id;
        let responses =
            join_all(urls.chunks(1).map(|url| self.remote.members(url, local_id, timeout))).await;
        let is_ours = |list: &MembersResponse| list.cluster_id == identity.cluster_id;
        let (mut lists, mut reached, mut silent) =
            (Vec::new(), Vec::new(), self.saved.urls.clone());
        for (url, list) in urls.chunks(1).zip(responses) {
            let Some(list) = list.ok().filter(is_ours) else { continue };
            if list.removed {
                return Err(Removed);
            }
            // A peer that is replaying the log may report an old membership.
            if list.members.iter().any(|member| member.id == local_id.0) {
                lists.extend(list.members);
                reached.push(url);
                silent.retain(|it| *it != url[0]);
            }
        }
        let possible = possible_voters(local_id, &lists, &silent);
        if possible == possible_voters(local_id, &lists, &[]) {
            return Ok(possible);
        }
        let confirmed =
            join_all(reached.iter().map(|url| self.remote.current_members(url, timeout))).await;
        let confirmed = confirmed.into_iter().flatten().find(is_ours);
        Ok(confirmed.map_or(possible, |list| possible_voters(local_id, &list.members, &[])))
    }
}

/// Peer URLs by member id.
type Voters = BTreeMap<MemberId, Vec<String>>;

/// The voters in `listed`. The lists may be stale, so each `silent` URL of a saved voter counts
/// too, with a placeholder id and no URLs.
fn possible_voters(local_id: MemberId, listed: &[Member], silent: &[String]) -> Voters {
    // A member that was added but never started has no name and no vote.
    let others =
        listed.iter().filter(|it| it.id != local_id.0 && !it.is_learner && !it.name.is_empty());
    let mut voters: Voters = others.map(|it| (MemberId(it.id), it.peer_ur_ls.clone())).collect();
    let unlisted =
        silent.iter().filter(|url| !voters.values().any(|urls| urls.contains(url))).count();
    voters.extend((0..unlisted as u64).map(|number| (MemberId(u64::MAX - number), Vec::new())));
    voters
}

#[cfg(test)]
mod tests {

    use super::*;

    fn floor(term: u64, index: u64) -> HardStateFloor {
        HardStateFloor { term: Term(term), last: (Term(3), index) }
    }

    /// Members 1, 2, … follow `leader` in term 3. Their logs end at these indexes; 0 means no
    /// response.
    fn positions(leader: u64, ends: &[u64]) -> Positions {
        let position =
            |end| (Vote::new_committed(Term(3), MemberId(leader)), Some(floor(3, end).last()));
        (1..).map(MemberId).zip(ends.iter().map(|end| (*end > 0).then(|| position(*end)))).collect()
    }

    #[test]
    fn without_a_wal_responses_must_intersect_every_quorum() {
        for (leader, ends, has_waited, expected) in [
            (1, &[][..], true, None),
            (1, &[90], false, Some(90)),
            (1, &[90, 5], false, Some(90)),
            (1, &[0, 5], true, None),
            (1, &[90, 0], true, None),
            (1, &[90, 80, 0], true, Some(90)),
            (1, &[90, 80, 0, 0], true, None),
            (1, &[90, 80, 70, 0], true, Some(90)),
            (1, &[90, 80, 70, 0], false, None),
            (4, &[90, 80, 70, 0], true, None),
        ] {
            let computed = compute_floor(None, &positions(leader, ends), has_waited);
            assert_eq!(computed, expected.map(|end| floor(3, end)), "{leader} {ends:?}");
        }
    }

    #[test]
    fn voter_missing_from_a_stale_list_is_waited_for() {
        let member = |id, name: &str| Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![format!("u{id}")],
            ..Member::default()
        };
        let listed = [member(1, "own"), member(2, "lagging"), member(3, "")];
        for (silent, voters) in [(None, 1), (Some("u2"), 1), (Some("u3"), 2), (Some("u4"), 2)] {
            let silent = Vec::from_iter(silent.map(String::from));
            assert_eq!(possible_voters(MemberId(1), &listed, &silent).len(), voters, "{silent:?}");
        }
    }

    #[test]
    fn with_a_wal_one_up_to_date_peer_suffices() {
        let computed = |ends: &[u64]| compute_floor(Some(floor(3, 50)), &positions(1, ends), false);
        assert_eq!(computed(&[49, 49]), None);
        assert_eq!(computed(&[50, 49]), Some(floor(3, 50)));
        assert_eq!(computed(&[60, 0]), Some(floor(4, 50)));
    }
}
