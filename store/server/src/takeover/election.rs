//! Elects the one member whose etcd log the cluster continues. No I/O and no clock.
//!
//! No acknowledged write is lost, as in a Raft election: the winner has the votes of a majority, and
//! nobody votes for a log that is less up to date than its own.
//!
//! There is one winner. A vote is durable, and is given again only after its candidate has shown
//! that it withdrew. A candidate withdraws when it sees a better log, so votes do not stay split.

use std::collections::BTreeMap;

use super::agreement::Agreement;
use crate::backup::etcd_data::Span;
use crate::backup::etcd_members::Members;
use crate::backup::origin::{Log, Report, Vote};
use crate::history::{EntryId, History, Lineage, Origin};
use crate::replication::peer::report::Running;

const REMOVED: &str = "this member has been removed from that cluster";

/// What a member's peer URLs last answered.
#[derive(Clone, Debug)]
pub(super) enum Answer {
    Silent(String),
    Etcd,
    Report(Report),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait(String),
    /// Convert the data with this term, then vote for oneself.
    Stand {
        term: u64,
    },
    Vote(Option<Vote>),
    Win,
    Follow(Origin, History),
    Refuse(String),
}

/// What one member knows.
pub(super) struct View<'a> {
    pub(super) own: &'a Log,
    pub(super) vote: Option<Vote>,
    pub(super) answers: &'a BTreeMap<u64, Answer>,
}

fn voters(members: &Members) -> impl Iterator<Item = u64> {
    members.iter().filter(|(_, peer)| !peer.learner).map(|(id, _)| *id)
}

fn rank(log: &Log) -> (bool, EntryId, u64) {
    (voters(&log.members).any(|id| id == log.member_id), log.last, log.member_id)
}

/// A change of membership that is not known to be committed needs a majority before and after it.
fn is_quorum(log: &Log, counts: impl Fn(u64) -> bool) -> bool {
    let mut both = [&log.committed_members, &log.members].into_iter().filter(|it| !it.is_empty());
    both.all(|it| 2 * voters(it).filter(|id| counts(*id)).count() > voters(it).count())
}

fn difference(ours: Lineage, theirs: Lineage) -> Option<String> {
    let (own, other) = (ours.cluster_id, theirs.cluster_id);
    if own != other {
        return Some(format!("has data of cluster {other:x}, this member of {own:x}"));
    }
    (ours != theirs).then(|| "and this member were not restored from the same snapshot".to_owned())
}

impl View<'_> {
    /// The next step. Without `may_leave_out`, nobody stands while a member is silent.
    pub(super) fn step(&self, may_leave_out: bool) -> Step {
        if let Some(step) = self.follow() {
            return step;
        }
        if let Some(obstacle) = self.obstacle() {
            return Step::Wait(obstacle);
        }
        let (agreement, own_id) = (self.agreement(), self.own.member_id);
        let eligible = self.waiting().map(|(log, _)| log).filter(|log| agreement.may_stand(log));
        let Some(best) = eligible.max_by_key(|log| rank(log)) else {
            let why = "etcd's alarm CORRUPT names every member that could be elected";
            return Step::Wait(format!("{why}{}", self.silent()));
        };
        if let Some(why) = agreement.objection(best, |id| self.name(id)) {
            return Step::Wait(format!("{why}{}", self.silent()));
        }
        if let Some(vote) = self.vote {
            let stands = self.vote_of(vote.candidate).is_none_or(|now| now == Some(vote));
            return match (vote.candidate == own_id, best.member_id == own_id) {
                (true, true) if is_quorum(self.own, |id| self.vote_of(id) == Some(Some(vote))) => {
                    Step::Win
                }
                (true, true) => Step::Wait(format!("votes are missing{}", self.silent())),
                (false, _) if stands => self.wait_for(vote.candidate),
                _ => Step::Vote(None),
            };
        }
        let theirs = self.vote_of(best.member_id).flatten();
        if theirs.is_some_and(|it| it.candidate == best.member_id) && best.last >= self.own.last {
            return Step::Vote(theirs);
        }
        if !self.has_quorum() {
            let size = voters(&best.members).count();
            return Step::Wait(format!("too few of {size} voters have started{}", self.silent()));
        }
        let are_all_here = voters(&best.members).all(|id| self.vote_of(id).is_some());
        if best.member_id == own_id && rank(best).0 && (are_all_here || may_leave_out) {
            let term = self.waiting().map(|(log, _)| log.term).max().unwrap_or_default();
            return Step::Stand { term };
        }
        self.wait_for(best.member_id)
    }

    pub(super) fn has_quorum(&self) -> bool {
        is_quorum(self.best(), |id| self.vote_of(id).is_some())
    }

    fn agreement(&self) -> Agreement<'_> {
        let all: Vec<u64> = voters(&self.best().members).collect();
        let present = self.waiting().map(|(log, _)| log).filter(|it| all.contains(&it.member_id));
        Agreement { present: present.collect(), voters: all.len() }
    }

    /// A span that this member has in common with another, and has no digest of.
    pub(super) fn missing_digest(&self) -> Option<Span> {
        let own = self.own.data.as_ref()?;
        let others = self.waiting().filter(|(log, _)| log.member_id != self.own.member_id);
        let mut spans =
            others.filter_map(|(log, _)| Some(own.span.common(log.data.as_ref()?.span)));
        spans.find(|span| own.digest(*span).is_none())
    }

    /// What the winner has to say about the comparison.
    pub(super) fn warnings(&self) -> Vec<String> {
        let agreement = self.agreement();
        let outvoted = agreement.present.iter().filter(|it| agreement.is_outvoted(it));
        let what = "had other data than the majority under etcd, and gets the majority's";
        let unconfirmed = (self.own.data.is_some() && !agreement.is_confirmed(self.own)).then(|| {
            "no other member could confirm this member's data: they lag behind its compaction, or run \
             an earlier version".to_owned()
        });
        outvoted
            .map(|it| format!("{} {what}", self.name(it.member_id)))
            .chain(unconfirmed)
            .collect()
    }

    /// Whom to ask. A member that lagged learns of new members and URLs from a better log.
    pub(super) fn others(&self) -> Members {
        let mut others = self.own.committed_members.clone();
        others.extend(self.own.members.clone());
        others.extend(self.best().members.clone());
        others.remove(&self.own.member_id);
        others
    }

    /// The members that take part, this one included.
    fn waiting(&self) -> impl Iterator<Item = (&Log, Option<Vote>)> {
        let others = self.answers.iter().filter_map(|(id, answer)| match answer {
            Answer::Report(Report::Waiting { log, vote })
                if log.member_id == *id && log.lineage == self.own.lineage =>
            {
                Some((log, *vote))
            }
            _ => None,
        });
        others.chain([(self.own, self.vote)])
    }

    fn best(&self) -> &Log {
        self.waiting().map(|(log, _)| log).max_by_key(|log| rank(log)).unwrap_or(self.own)
    }

    #[allow(clippy::option_option, reason = "a silent member differs from one that has not voted")]
    fn vote_of(&self, id: u64) -> Option<Option<Vote>> {
        self.waiting().find(|(log, _)| log.member_id == id).map(|(_, vote)| vote)
    }

    fn running(&self) -> impl Iterator<Item = (u64, &Running)> {
        self.answers.iter().filter_map(|(id, answer)| match answer {
            Answer::Report(Report::Running(running)) => Some((*id, running)),
            _ => None,
        })
    }

    /// Why this member cannot join one that has taken over the same etcd cluster.
    fn exclusion(&self, running: &Running) -> Option<&'static str> {
        let origin = running.origin.filter(|it| it.lineage == self.own.lineage)?;
        let is_later = |(term, index): EntryId| term > origin.last.0 || index > origin.last.1;
        if is_later(self.own.committed) {
            return Some(
                "etcd has committed entries here since then: put etcd's files back there too",
            );
        }
        match running.has_started(self.own.member_id) {
            Some(true) => Some(
                "this member has run in that cluster: put etcd's files back there too, or start here \
                 on an empty directory with --initial-cluster-state=existing",
            ),
            None if !running.members.is_empty() => Some(REMOVED),
            _ => None,
        }
    }

    /// The members that run a history which this one cannot join.
    fn rivals(&self) -> impl Iterator<Item = (u64, &Running, &'static str)> {
        self.running().filter_map(|(id, it)| Some((id, it, self.exclusion(it)?)))
    }

    pub(super) fn rival(&self) -> Option<String> {
        let (id, _, why) = self.rivals().next()?;
        Some(format!("{} has taken over already, and {why}", self.name(id)))
    }

    /// Whether a history that began now would know that member for a stranger.
    fn would_be_fenced(&self, running: &Running) -> bool {
        let is_older =
            |it: Origin| it.lineage != self.own.lineage || it.last.1 < self.own.committed.1;
        running.history_id.founding.is_some() || running.origin.is_some_and(is_older)
    }

    /// What to do if the cluster already runs. A minority that is left of an earlier takeover does
    /// not hold up the others.
    fn follow(&self) -> Option<Step> {
        // One that has yet to get its data cannot tell whether this member has run.
        let open = self.running().filter_map(|(_, it)| {
            let origin = it.origin.filter(|origin| origin.lineage == self.own.lineage)?;
            let is_rival =
                self.rivals().any(|(_, rival, _)| !rival.history().is_unrelated(it.history()));
            (!is_rival && it.has_started(self.own.member_id).is_some()).then_some((it, origin))
        });
        if let Some((it, origin)) = open.max_by_key(|(it, origin)| (it.has_leader, origin.last)) {
            return Some(Step::Follow(origin, it.history()));
        }
        let why = self.rival()?;
        let may_outvote = is_quorum(self.best(), |id| self.rivals().all(|rival| rival.0 != id))
            && self.rivals().all(|(_, it, why)| why != REMOVED && self.would_be_fenced(it));
        if may_outvote {
            (!self.has_quorum()).then_some(Step::Wait(why))
        } else {
            Some(Step::Refuse(why))
        }
    }

    /// What an operator has to put right first.
    pub(super) fn obstacle(&self) -> Option<String> {
        let (ours, members) = (self.own.lineage, &self.best().members);
        self.answers.iter().filter(|(id, _)| members.contains_key(id)).find_map(|(id, answer)| {
            let what = match answer {
                Answer::Silent(_) => return None,
                Answer::Etcd => "still runs etcd: stop it".to_owned(),
                Answer::Report(Report::Waiting { log, .. }) => {
                    let other = Some(log.member_id).filter(|other| other != id);
                    let swapped = other.map(|it| format!("has the directory of member {it:x}"));
                    difference(ours, log.lineage).or(swapped)?
                }
                Answer::Report(Report::Running(it)) => match it.origin {
                    Some(origin) if origin.lineage == ours && self.exclusion(it).is_none() => {
                        "waits for the elected member's data".to_owned()
                    }
                    _ if self.has_quorum() && self.would_be_fenced(it) => return None,
                    Some(origin) => difference(ours, origin.lineage)?,
                    None => "runs on data that was not taken over from etcd".to_owned(),
                },
            };
            Some(format!("{} {what}", self.name(*id)))
        })
    }

    fn wait_for(&self, id: u64) -> Step {
        Step::Wait(format!("{} has the newest log{}", self.name(id), self.silent()))
    }

    fn silent(&self) -> String {
        let silent = self.answers.iter().filter_map(|(id, answer)| match answer {
            Answer::Silent(why) => Some(format!("; {} does not answer: {why}", self.name(*id))),
            _ => None,
        });
        silent.collect()
    }

    pub(super) fn name(&self, id: u64) -> String {
        match self.others().get(&id) {
            Some(peer) => format!("member {id:x} at {}", peer.peer_urls.join(",")),
            None => format!("member {id:x}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::replication::consensus::Peer;

    #[derive(Default)]
    struct Node {
        log: Log,
        vote: Option<Vote>,
        answers: BTreeMap<u64, Answer>,
        runs: Option<Origin>,
    }

    /// Members restart, miss each other and act on old answers; then the faults end.
    fn winners(rng: &mut StdRng, nodes: &mut [Node]) -> Vec<usize> {
        let (mut winners, loss) = (Vec::new(), rng.random_range(0.0..0.8));
        let members: Vec<_> = nodes.iter().map(|it| (it.log.member_id, false)).collect();
        for ticket in 0..3_000 {
            let [at, asked] = [(); 2].map(|()| rng.random_range(0..nodes.len()));
            let is_faulty = ticket < 500;
            let Node { log, vote, runs, .. } = &nodes[asked];
            let answer = match *runs {
                // A winner that hides gives a second one its chance.
                _ if is_faulty && (runs.is_some() || rng.random_bool(loss)) => {
                    Answer::Silent(String::new())
                }
                None => Answer::Report(Report::Waiting { log: log.clone(), vote: *vote }),
                origin => Answer::Report(Report::Running(Running {
                    origin,
                    members: members.clone(),
                    ..Running::default()
                })),
            };
            let node = &mut nodes[at];
            if node.runs.is_some() || at == asked {
                continue;
            }
            node.answers.insert(asked as u64, answer);
            if is_faulty && rng.random_bool(0.05) {
                node.answers.clear();
                node.vote.take_if(|vote| vote.candidate == at as u64);
            }
            let Log { lineage, last, member_id, .. } = node.log;
            match (View { own: &node.log, vote: node.vote, answers: &node.answers }).step(true) {
                Step::Wait(_) => {}
                Step::Stand { .. } => node.vote = Some(Vote { candidate: member_id, ticket }),
                Step::Vote(vote) => node.vote = vote,
                Step::Win => {
                    winners.push(at);
                    node.runs = Some(Origin { lineage, last, cluster_id: 1 });
                }
                Step::Follow(origin, _) => node.runs = Some(origin),
                Step::Refuse(why) => panic!("{why}"),
            }
        }
        winners
    }

    #[test]
    fn one_member_wins_and_no_majority_has_more_than_it() {
        for seed in 0..120 {
            let (mut rng, size) = (StdRng::seed_from_u64(seed), 2 + seed % 6);
            let members: Members = (0..size).map(|id| (id, Peer::default())).collect();
            let node = |member_id| {
                let last = (rng.random_range(2..4), rng.random_range(5..8));
                let log = Log { member_id, last, members: members.clone(), ..Log::default() };
                Node { log, ..Node::default() }
            };
            let mut nodes: Vec<Node> = (0..size).map(node).collect();
            let winners = winners(&mut rng, &mut nodes);
            assert_eq!(winners.len(), 1, "seed {seed}");
            let ahead = nodes.iter().filter(|it| it.log.last > nodes[winners[0]].log.last);
            assert!(2 * ahead.count() < nodes.len(), "seed {seed}");
            assert!(nodes.iter().all(|it| it.runs.is_some()), "seed {seed}");
        }
    }
}
