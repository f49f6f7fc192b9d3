//! Asking the other voters whether a damaged member may begin anew, and what it must respect then.
//!
//! Raft relies on a member never voting twice in a term, and never for a log that lacks what it has
//! acknowledged. If its own log no longer says what that is, the others do: every majority that it
//! was part of has another member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kijabi_base::clock::{self, Instant};
use kijabi_disk::fault::Fault;
use kijabi_proto::command::MembersResponse;
use kijabi_proto::etcdserverpb::Member;

use super::contacts::Contacts;
use crate::cluster::remote::Remote;
use crate::files::Floor;
use crate::replication::consensus::election::VOTE_TIMEOUTS;
use crate::replication::peer::Peers;
use crate::replication::types::{LogId, Vote};

/// Between two log lines while it waits.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The vote and the last entry of each other voter; `None` for one that has not answered.
type Answers = BTreeMap<u64, Option<(Vote, Option<LogId>)>>;

/// `own` is what the member's log says, if that is intact. `has_waited` is whether every election
/// in which it may have voted is over.
fn decide(own: Option<Floor>, answers: &Answers, has_waited: bool) -> Option<Floor> {
    let given = || answers.values().flatten();
    let term = given().map(|(vote, _)| vote.leader_id.term).max()?;
    let last = given().filter_map(|(_, last)| *last).max()?;
    let silent = answers.len() - given().count();
    let meets_every_majority = silent < answers.len().div_ceil(2);
    if let Some(own) = own {
        // A leader takes a member with less than before only once enough others confirm it
        // (`consensus/rollback.rs`). If they cannot, a new term does instead.
        let term = term.max(own.term).saturating_add((!meets_every_majority).into());
        return (last >= own.last()).then_some(Floor { term, ..own });
    }
    // A silent leader may still count this member for entries that nobody else has yet.
    let (vote, _) = given().next()?;
    let leader_answers = vote.committed
        && given().all(|(other, _)| other == vote)
        && answers.get(&vote.leader_id.voted_for).is_some_and(Option::is_some);
    (silent == 0 || (meets_every_majority && leader_answers && has_waited))
        .then_some(Floor { term, last: (last.leader_id.term, last.index) })
}

/// The member was removed from the cluster meanwhile.
pub(crate) struct Removed;

pub(super) struct Survey {
    contacts: Contacts,
    /// Those of the contacts, and of all voters that anybody has listed.
    urls: BTreeSet<String>,
    remote: Remote,
    peers: Peers,
    election_timeout: Duration,
    begun: Instant,
    report_at: Option<Instant>,
}

impl Survey {
    pub(super) fn new(
        contacts: Contacts,
        remote: Remote,
        peers: Peers,
        election_timeout: Duration,
    ) -> Self {
        let (urls, begun) = (contacts.urls.iter().cloned().collect(), clock::now());
        Self { contacts, urls, remote, peers, election_timeout, begun, report_at: None }
    }

    /// Asks for about `limit`; `None` if the answers were not enough by then.
    pub(super) async fn run(
        &mut self,
        why: &Fault,
        own: Option<Floor>,
        limit: Duration,
    ) -> Result<Option<Floor>, Removed> {
        if self.report_at.is_none() {
            tracing::warn!(
                %why,
                "repairing this member from the others; it neither votes nor serves until they answer"
            );
        }
        let until = clock::now() + limit;
        while clock::now() < until {
            // A candidate syncs its own vote before it asks, and asks everybody at once.
            let has_waited = self.begun.elapsed() > self.election_timeout * (VOTE_TIMEOUTS + 1);
            let (answers, has_good_copy) = self.ask().await?;
            if let Some(floor) = decide(own, &answers, has_waited).filter(|_| has_good_copy) {
                return Ok(Some(floor));
            }
            if Some(clock::now()) >= self.report_at {
                self.report_at = Some(clock::now() + REPORT_INTERVAL);
                tracing::warn!(
                    asked = Vec::from_iter(self.urls.clone()).join(","),
                    answered = answers.values().flatten().count(),
                    "the repair waits for other members to show that they have this member's data: start them"
                );
            }
            tokio::time::sleep(self.election_timeout / 2).await;
        }
        Ok(None)
    }

    /// The answers of all who may be voters, and whether one of them is undamaged.
    async fn ask(&mut self) -> Result<(Answers, bool), Removed> {
        let (own, limit) = (self.contacts.identity.member_id, 3 * self.election_timeout);
        let voters = self.voters(limit).await?;
        self.urls.extend(voters.values().flatten().cloned());
        let asked = voters.into_iter().map(|(id, urls)| {
            let link = (!urls.is_empty()).then(|| self.peers.link(id, &urls));
            let activity = self.peers.activity();
            async move {
                let Some(link) = link else { return (id, None) };
                let position = link.position(own, limit).await;
                (id, position.inspect_err(|status| activity.refused(id, status)).ok())
            }
        });
        let given = join_all(asked).await;
        let has_good_copy =
            given.iter().any(|(_, it)| it.as_ref().is_some_and(|it| !it.is_damaged));
        let answers = given.into_iter().map(|(id, it)| (id, it.map(|it| (it.vote, it.last))));
        Ok((answers.collect(), has_good_copy))
    }

    /// The other voters by a list that a quorum confirms; without one, all who may be voters.
    async fn voters(&self, limit: Duration) -> Result<Voters, Removed> {
        let (identity, urls) = (self.contacts.identity, Vec::from_iter(self.urls.clone()));
        let own = identity.member_id;
        let answers =
            join_all(urls.chunks(1).map(|url| self.remote.members(url, own, limit))).await;
        let is_ours = |list: &MembersResponse| list.cluster_id == identity.cluster_id;
        let (mut lists, mut reached, mut silent) =
            (Vec::new(), Vec::new(), self.contacts.urls.clone());
        for (url, list) in urls.chunks(1).zip(answers) {
            let Some(list) = list.ok().filter(is_ours) else { continue };
            if list.removed {
                return Err(Removed);
            }
            // One that replays the log may be at a membership that is history.
            if list.members.iter().any(|member| member.id == own) {
                lists.extend(list.members);
                reached.push(url);
                silent.retain(|it| *it != url[0]);
            }
        }
        let possible = possible_voters(own, &lists, &silent);
        if possible == possible_voters(own, &lists, &[]) {
            return Ok(possible);
        }
        let confirmed =
            join_all(reached.iter().map(|url| self.remote.current_members(url, limit))).await;
        let confirmed = confirmed.into_iter().flatten().find(is_ours);
        Ok(confirmed.map_or(possible, |list| possible_voters(own, &list.members, &[])))
    }
}

/// Peer URLs by member id.
type Voters = BTreeMap<u64, Vec<String>>;

/// Those that are `listed` as voters. The lists may be old, so each of the `silent` URLs, at which
/// this member remembers a voter, counts as well: without URLs, and under an id of its own.
fn possible_voters(own: u64, listed: &[Member], silent: &[String]) -> Voters {
    // One that was added and has never started has no name, and no vote.
    let others = listed.iter().filter(|it| it.id != own && !it.is_learner && !it.name.is_empty());
    let mut voters: Voters = others.map(|it| (it.id, it.peer_ur_ls.clone())).collect();
    let unlisted =
        silent.iter().filter(|url| !voters.values().any(|urls| urls.contains(url))).count();
    voters.extend((0..unlisted as u64).map(|number| (u64::MAX - number, Vec::new())));
    voters
}

#[cfg(test)]
mod tests {

    use super::*;

    fn floor(term: u64, index: u64) -> Floor {
        Floor { term, last: (3, index) }
    }

    /// Members 1, 2, … follow `leader` in term 3. Their logs end at these indexes; 0 is silence.
    fn answers(leader: u64, ends: &[u64]) -> Answers {
        let answer = |end| (Vote::new_committed(3, leader), Some(floor(3, end).last()));
        (1..).zip(ends.iter().map(|end| (*end > 0).then(|| answer(*end)))).collect()
    }

    #[test]
    fn without_its_log_a_member_needs_an_answer_from_every_majority() {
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
            let decided = decide(None, &answers(leader, ends), has_waited);
            assert_eq!(decided, expected.map(|end| floor(3, end)), "{leader} {ends:?}");
        }
    }

    #[test]
    fn a_voter_that_an_old_list_lacks_or_has_not_seen_start_is_waited_for() {
        let member = |id, name: &str| Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![format!("u{id}")],
            ..Member::default()
        };
        let listed = [member(1, "own"), member(2, "lagging"), member(3, "")];
        for (silent, voters) in [(None, 1), (Some("u2"), 1), (Some("u3"), 2), (Some("u4"), 2)] {
            let silent = Vec::from_iter(silent.map(String::from));
            assert_eq!(possible_voters(1, &listed, &silent).len(), voters, "{silent:?}");
        }
    }

    #[test]
    fn with_its_log_it_needs_one_member_that_has_as_much() {
        let decided = |ends: &[u64]| decide(Some(floor(3, 50)), &answers(1, ends), false);
        assert_eq!(decided(&[49, 49]), None);
        assert_eq!(decided(&[50, 49]), Some(floor(3, 50)));
        assert_eq!(decided(&[60, 0]), Some(floor(4, 50)));
    }
}
