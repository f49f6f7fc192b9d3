//! Elects the one member whose etcd log the cluster continues. No I/O and no clock.
//!
//! No acknowledged write is lost, as in a Raft election: the winner has the votes of a majority,
//! and no member votes for a log that is less up to date than its own.
//!
//! There is one winner. A vote is durable, and is given again only after its candidate has shown
//! that it withdrew. A candidate withdraws when it sees a better log, so votes do not stay split.

use std::collections::BTreeMap;

use super::agreement::Agreement;
use crate::backup::etcd_data::Span;
use crate::backup::etcd_members::Members;
use crate::backup::origin::{LogReport, Report, Vote};
use crate::base::history_id::{EntryId, HistoryId, Lineage, Origin};
use crate::base::ids::{MemberId, Term};
use crate::replication::peer::report::MemberReport;

const REMOVED: &str = "this member has been removed from that cluster";

/// The result of the last poll of a peer.
#[derive(Clone, Debug)]
pub(super) enum PeerState {
    Unreachable(String),
    Etcd,
    Report(Report),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait(String),
    /// Convert the data with this term, then vote for oneself.
    Campaign {
        term: Term,
    },
    Vote(Option<Vote>),
    Win,
    Follow(Origin, HistoryId),
    Abort(String),
}

/// One member's view of the election.
pub(super) struct ElectionView<'a> {
    pub(super) local: &'a LogReport,
    pub(super) vote: Option<Vote>,
    pub(super) peers: &'a BTreeMap<MemberId, PeerState>,
}

fn voters(members: &Members) -> impl Iterator<Item = MemberId> {
    members.iter().filter(|(_, peer)| !peer.learner).map(|(id, _)| *id)
}

fn rank(log: &LogReport) -> (bool, EntryId, MemberId) {
    (voters(&log.members).any(|id| id == log.member_id), log.last, log.member_id)
}

/// A change of membership that is not known to be committed needs a majority before and after it.
fn is_quorum(log: &LogReport, counts: impl Fn(MemberId) -> bool) -> bool {
    let mut both = [&log.committed_members, &log.members].into_iter().filter(|it| !it.is_empty());
    both.all(|it| 2 * voters(it).filter(|id| counts(*id)).count() > voters(it).count())
}

fn lineage_mismatch(ours: Lineage, theirs: Lineage) -> Option<String> {
    let (local, other) = (ours.cluster_id, theirs.cluster_id);
    if local != other {
        return Some(format!("has data of cluster {other:x}, this member of {local:x}"));
    }
    (ours != theirs).then(|| "and this member were not restored from the same snapshot".to_owned())
}

impl ElectionView<'_> {
    /// The next step. Without `may_skip_absent`, there is no campaign while a voter is unreachable.
    pub(super) fn step(&self, may_skip_absent: bool) -> Step {
        if let Some(step) = self.follow() {
            return step;
        }
        if let Some(blocker) = self.blocker() {
            return Step::Wait(blocker);
        }
        let (agreement, local_id) = (self.agreement(), self.local.member_id);
        let eligible =
            self.participants().map(|(log, _)| log).filter(|log| agreement.is_eligible(log));
        let Some(best) = eligible.max_by_key(|log| rank(log)) else {
            let reason = "etcd's alarm CORRUPT names every member that could be elected";
            return Step::Wait(format!("{reason}{}", self.unreachable()));
        };
        if let Some(reason) = agreement.blocker(best, |id| self.name(id)) {
            return Step::Wait(format!("{reason}{}", self.unreachable()));
        }
        if let Some(vote) = self.vote {
            let is_current = self.vote_of(vote.candidate).is_none_or(|now| now == Some(vote));
            return match (vote.candidate == local_id, best.member_id == local_id) {
                (true, true)
                    if is_quorum(self.local, |id| self.vote_of(id) == Some(Some(vote))) =>
                {
                    Step::Win
                }
                (true, true) => Step::Wait(format!("votes are missing{}", self.unreachable())),
                (false, _) if is_current => self.wait_for(vote.candidate),
                _ => Step::Vote(None),
            };
        }
        let best_vote = self.vote_of(best.member_id).flatten();
        if best_vote.is_some_and(|it| it.candidate == best.member_id)
            && best.last >= self.local.last
        {
            return Step::Vote(best_vote);
        }
        if !self.has_quorum() {
            let size = voters(&best.members).count();
            return Step::Wait(format!(
                "too few of {size} voters have started{}",
                self.unreachable()
            ));
        }
        let are_all_present = voters(&best.members).all(|id| self.vote_of(id).is_some());
        if best.member_id == local_id && rank(best).0 && (are_all_present || may_skip_absent) {
            let term = self.participants().map(|(log, _)| log.term).max().unwrap_or_default();
            return Step::Campaign { term };
        }
        self.wait_for(best.member_id)
    }

    pub(super) fn has_quorum(&self) -> bool {
        is_quorum(self.best(), |id| self.vote_of(id).is_some())
    }

    fn agreement(&self) -> Agreement<'_> {
        let all: Vec<MemberId> = voters(&self.best().members).collect();
        let present =
            self.participants().map(|(log, _)| log).filter(|it| all.contains(&it.member_id));
        Agreement { present: present.collect(), voters: all.len() }
    }

    /// A span that this member has in common with another, and has no digest of.
    pub(super) fn missing_digest(&self) -> Option<Span> {
        let local = self.local.data.as_ref()?;
        let others = self.participants().filter(|(log, _)| log.member_id != self.local.member_id);
        let mut spans =
            others.filter_map(|(log, _)| Some(local.span.common(log.data.as_ref()?.span)));
        spans.find(|span| local.digest(*span).is_none())
    }

    /// The winner's warnings about the data comparison.
    pub(super) fn warnings(&self) -> Vec<String> {
        let agreement = self.agreement();
        let outvoted = agreement.present.iter().filter(|it| agreement.is_outvoted(it));
        let message = "had other data than the majority under etcd, and gets the majority's";
        let unconfirmed =
            (self.local.data.is_some() && !agreement.is_confirmed(self.local)).then(|| {
                "no other member could confirm this member's data: they lag behind its compaction"
                    .to_owned()
            });
        outvoted
            .map(|it| format!("{} {message}", self.name(it.member_id)))
            .chain(unconfirmed)
            .collect()
    }

    /// The peers to poll. A lagging member learns of new members and URLs from a better log.
    pub(super) fn others(&self) -> Members {
        let mut others = self.local.committed_members.clone();
        others.extend(self.local.members.clone());
        others.extend(self.best().members.clone());
        others.remove(&self.local.member_id);
        others
    }

    /// The members that take part, this one included.
    fn participants(&self) -> impl Iterator<Item = (&LogReport, Option<Vote>)> {
        let others = self.peers.iter().filter_map(|(id, state)| match state {
            PeerState::Report(Report::Waiting { log, vote })
                if log.member_id == *id && log.lineage == self.local.lineage =>
            {
                Some((log, *vote))
            }
            _ => None,
        });
        others.chain([(self.local, self.vote)])
    }

    fn best(&self) -> &LogReport {
        self.participants().map(|(log, _)| log).max_by_key(|log| rank(log)).unwrap_or(self.local)
    }

    #[allow(clippy::option_option, reason = "a silent member differs from one that has not voted")]
    fn vote_of(&self, id: MemberId) -> Option<Option<Vote>> {
        self.participants().find(|(log, _)| log.member_id == id).map(|(_, vote)| vote)
    }

    fn running(&self) -> impl Iterator<Item = (MemberId, &MemberReport)> {
        self.peers.iter().filter_map(|(id, state)| match state {
            PeerState::Report(Report::Running(running)) => Some((*id, running)),
            _ => None,
        })
    }

    /// Why this member cannot join one that has taken over the same etcd cluster.
    fn join_error(&self, running: &MemberReport) -> Option<&'static str> {
        let origin = running.origin.filter(|it| it.lineage == self.local.lineage)?;
        let is_later = |(term, index): EntryId| term > origin.last.0 || index > origin.last.1;
        if is_later(self.local.committed) {
            return Some(
                "etcd has committed entries here since then: put etcd's files back there too",
            );
        }
        match running.has_started(self.local.member_id) {
            Some(true) => Some(
                "this member has run in that cluster: put etcd's files back there too, or start here \
                 on an empty directory with --initial-cluster-state=existing",
            ),
            None if !running.members.is_empty() => Some(REMOVED),
            _ => None,
        }
    }

    /// The members that run a history which this one cannot join.
    fn conflicts(&self) -> impl Iterator<Item = (MemberId, &MemberReport, &'static str)> {
        self.running().filter_map(|(id, it)| Some((id, it, self.join_error(it)?)))
    }

    pub(super) fn conflict(&self) -> Option<String> {
        let (id, _, reason) = self.conflicts().next()?;
        Some(format!("{} has taken over already, and {reason}", self.name(id)))
    }

    /// Whether a history started now would fence off that member.
    fn would_be_fenced(&self, running: &MemberReport) -> bool {
        let is_older =
            |it: Origin| it.lineage != self.local.lineage || it.last.1 < self.local.committed.1;
        running.history_id.founding.is_some() || running.origin.is_some_and(is_older)
    }

    /// What to do if the cluster already runs. A minority that is left of an earlier takeover does
    /// not hold up the others.
    fn follow(&self) -> Option<Step> {
        // One that has yet to get its data cannot tell whether this member has run.
        let joinable = self.running().filter_map(|(_, it)| {
            let origin = it.origin.filter(|origin| origin.lineage == self.local.lineage)?;
            let is_conflicting = self
                .conflicts()
                .any(|(_, conflict, _)| !conflict.history().is_unrelated(it.history()));
            (!is_conflicting && it.has_started(self.local.member_id).is_some())
                .then_some((it, origin))
        });
        if let Some((it, origin)) = joinable.max_by_key(|(it, origin)| (it.has_leader, origin.last))
        {
            return Some(Step::Follow(origin, it.history()));
        }
        let reason = self.conflict()?;
        let may_outvote =
            is_quorum(self.best(), |id| self.conflicts().all(|conflict| conflict.0 != id))
                && self
                    .conflicts()
                    .all(|(_, it, reason)| reason != REMOVED && self.would_be_fenced(it));
        if may_outvote {
            (!self.has_quorum()).then_some(Step::Wait(reason))
        } else {
            Some(Step::Abort(reason))
        }
    }

    /// A problem that an operator must fix first.
    pub(super) fn blocker(&self) -> Option<String> {
        let (ours, members) = (self.local.lineage, &self.best().members);
        self.peers.iter().filter(|(id, _)| members.contains_key(id)).find_map(|(id, state)| {
            let message = match state {
                PeerState::Unreachable(_) => return None,
                PeerState::Etcd => "still runs etcd: stop it".to_owned(),
                PeerState::Report(Report::Waiting { log, .. }) => {
                    let other = Some(log.member_id).filter(|other| other != id);
                    let swapped = other.map(|it| format!("has the directory of member {it:x}"));
                    lineage_mismatch(ours, log.lineage).or(swapped)?
                }
                PeerState::Report(Report::Running(it)) => match it.origin {
                    Some(origin) if origin.lineage == ours && self.join_error(it).is_none() => {
                        "waits for the elected member's data".to_owned()
                    }
                    _ if self.has_quorum() && self.would_be_fenced(it) => return None,
                    Some(origin) => lineage_mismatch(ours, origin.lineage)?,
                    None => "runs on data that was not taken over from etcd".to_owned(),
                },
            };
            Some(format!("{} {message}", self.name(*id)))
        })
    }

    fn wait_for(&self, id: MemberId) -> Step {
        Step::Wait(format!("{} has the newest log{}", self.name(id), self.unreachable()))
    }

    fn unreachable(&self) -> String {
        let unreachable = self.peers.iter().filter_map(|(id, state)| match state {
            PeerState::Unreachable(reason) => {
                Some(format!("; {} does not answer: {reason}", self.name(*id)))
            }
            _ => None,
        });
        unreachable.collect()
    }

    pub(super) fn name(&self, id: MemberId) -> String {
        match self.others().get(&id) {
            Some(peer) => format!("member {id:x} at {}", peer.peer_urls.join(",")),
            None => format!("member {id:x}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::replication::consensus::Peer;

    #[derive(Default)]
    struct Node {
        log: LogReport,
        vote: Option<Vote>,
        peers: BTreeMap<MemberId, PeerState>,
        running_origin: Option<Origin>,
    }

    /// Members restart, lose messages and act on stale responses; then the faults end.
    fn winners(rng: &mut StdRng, nodes: &mut [Node]) -> Vec<usize> {
        let (mut winners, loss) = (Vec::new(), rng.random_range(0.0..0.8));
        let members: Vec<_> = nodes.iter().map(|it| (it.log.member_id, false)).collect();
        for ticket in 0..3_000 {
            let [index, polled] = [(); 2].map(|()| rng.random_range(0..nodes.len()));
            let is_faulty = ticket < 500;
            let Node { log, vote, running_origin, .. } = &nodes[polled];
            let state = match *running_origin {
                // Hide the winner, to give a second one the chance to win.
                _ if is_faulty && (running_origin.is_some() || rng.random_bool(loss)) => {
                    PeerState::Unreachable(String::new())
                }
                None => PeerState::Report(Report::Waiting { log: log.clone(), vote: *vote }),
                origin => PeerState::Report(Report::Running(MemberReport {
                    origin,
                    members: members.clone(),
                    ..MemberReport::default()
                })),
            };
            let node = &mut nodes[index];
            if node.running_origin.is_some() || index == polled {
                continue;
            }
            node.peers.insert(MemberId(polled as u64), state);
            if is_faulty && rng.random_bool(0.05) {
                node.peers.clear();
                node.vote.take_if(|vote| vote.candidate == MemberId(index as u64));
            }
            let LogReport { lineage, last, member_id, .. } = node.log;
            match (ElectionView { local: &node.log, vote: node.vote, peers: &node.peers })
                .step(true)
            {
                Step::Wait(_) => {}
                Step::Campaign { .. } => node.vote = Some(Vote { candidate: member_id, ticket }),
                Step::Vote(vote) => node.vote = vote,
                Step::Win => {
                    winners.push(index);
                    node.running_origin = Some(Origin { lineage, last, cluster_id: 1 });
                }
                Step::Follow(origin, _) => node.running_origin = Some(origin),
                Step::Abort(reason) => panic!("{reason}"),
            }
        }
        winners
    }

    #[test]
    fn exactly_one_member_wins_and_no_majority_is_ahead_of_it() {
        for seed in 0..120 {
            let (mut rng, size) = (StdRng::seed_from_u64(seed), 2 + seed % 6);
            let members: Members =
                (0..size).map(MemberId).map(|id| (id, Peer::default())).collect();
            let node = |member_id| {
                let last = (rng.random_range(2..4), rng.random_range(5..8));
                let log =
                    LogReport { member_id, last, members: members.clone(), ..LogReport::default() };
                Node { log, ..Node::default() }
            };
            let mut nodes: Vec<Node> = (0..size).map(MemberId).map(node).collect();
            let winners = winners(&mut rng, &mut nodes);
            assert_eq!(winners.len(), 1, "seed {seed}");
            let ahead = nodes.iter().filter(|it| it.log.last > nodes[winners[0]].log.last);
            assert!(2 * ahead.count() < nodes.len(), "seed {seed}");
            assert!(nodes.iter().all(|it| it.running_origin.is_some()), "seed {seed}");
        }
    }
}
