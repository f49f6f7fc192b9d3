//! Asking the other voters whether a damaged member may begin anew, and what it must respect then.
//!
//! Raft relies on a member never voting twice in a term, and never for a log that lacks what it has
//! acknowledged. If its own log no longer says what that is, the others do: every majority that it
//! was part of has another member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kijabi_base::clock;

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
    pub(super) contacts: Contacts,
    pub(super) remote: Remote,
    pub(super) peers: Peers,
    pub(super) election_timeout: Duration,
}

impl Survey {
    /// Asks for as long as it takes.
    pub(super) async fn run(mut self, own: Option<Floor>) -> Result<Floor, Removed> {
        let (begun, mut report_at) = (clock::now(), clock::now());
        loop {
            // A candidate syncs its own vote before it asks, and asks everybody at once.
            let has_waited = begun.elapsed() > self.election_timeout * (VOTE_TIMEOUTS + 1);
            let answers = self.ask().await?;
            if let Some(floor) = decide(own, &answers, has_waited) {
                return Ok(floor);
            }
            if clock::now() >= report_at {
                report_at = clock::now() + REPORT_INTERVAL;
                tracing::warn!(
                    asked = self.contacts.urls.join(","),
                    answered = answers.values().flatten().count(),
                    "the repair waits for other members to show that they have this member's data: start them"
                );
            }
            tokio::time::sleep(self.election_timeout / 2).await;
        }
    }

    /// Asks everybody whom some member lists as a voter.
    async fn ask(&mut self) -> Result<Answers, Removed> {
        let (identity, limit) = (self.contacts.identity, 3 * self.election_timeout);
        let own = identity.member_id;
        let urls = self.contacts.urls.chunks(1);
        let lists = join_all(urls.map(|url| self.remote.members(url, own, limit))).await;
        let mut voters = BTreeMap::new();
        for list in lists.into_iter().flatten().filter(|it| it.cluster_id == identity.cluster_id) {
            if list.removed {
                return Err(Removed);
            }
            // One that replays the log may be at a membership that is history.
            if list.members.iter().any(|member| member.id == own) {
                // One that was added and has never started has no name, and no vote.
                let others = list.members.into_iter().filter(|it| it.id != own && !it.is_learner);
                voters.extend(
                    others.filter(|it| !it.name.is_empty()).map(|it| (it.id, it.peer_ur_ls)),
                );
            }
        }
        let known: BTreeSet<_> =
            voters.values().flatten().chain(&self.contacts.urls).cloned().collect();
        self.contacts.urls = known.into_iter().collect();
        let asked = voters.into_iter().map(|(id, urls)| {
            let (link, activity) = (self.peers.link(id, &urls), self.peers.activity());
            async move {
                let position = link.position(own, limit).await;
                (id, position.inspect_err(|status| activity.refused(id, status)).ok())
            }
        });
        Ok(join_all(asked).await.into_iter().collect())
    }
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
    fn with_its_log_it_needs_one_member_that_has_as_much() {
        let decided = |ends: &[u64]| decide(Some(floor(3, 50)), &answers(1, ends), false);
        assert_eq!(decided(&[49, 49]), None);
        assert_eq!(decided(&[50, 49]), Some(floor(3, 50)));
        assert_eq!(decided(&[60, 0]), Some(floor(4, 50)));
    }
}
