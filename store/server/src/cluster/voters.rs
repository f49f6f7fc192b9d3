//! Making voters of members that have caught up, and noting who answers.
//!
//! Owns: what the leader does for the members unasked. Must not know: who added them. A newcomer's
//! trap: this is a loop and not a step of the change, because the leader may change between the
//! entry that adds a member and the one that makes it a voter; whoever leads goes on.

use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_base::clock::{self, Instant};
use tokio::sync::watch;

use super::Cluster;
use crate::limits::VOTER_LAG_ENTRIES_MAX;
use crate::replication::consensus::{Roster, RosterError};

/// Between two looks.
const INTERVAL: Duration = Duration::from_millis(200);
/// Between two looks while there is nobody to look at.
const INTERVAL_ALONE: Duration = Duration::from_secs(1);
/// Between two looks at one that is there and is to vote: somebody waits for that.
const INTERVAL_JOINING: Duration = Duration::from_millis(20);

/// Runs until the member stops.
pub(crate) async fn run(cluster: Cluster, mut changes: watch::Receiver<()>) {
    let mut is_news = true;
    let mut rounds = Rounds::default();
    loop {
        let seen = Roster::look(&cluster.0.raft);
        let limit = cluster.0.store.config().election_timeout;
        follow(&cluster, &seen);
        if seen.leads {
            cluster.0.links.lock().observe(clock::now(), &seen);
            let mut following = rounds.completed(clock::now(), &seen, limit).into_iter();
            if let Some(id) = following.find(|id| has_started(&cluster, *id)) {
                make_voter(&cluster, id, limit).await;
            }
        } else {
            rounds = Rounds::default();
            cluster.0.links.lock().forget();
        }
        let pause = if seen.peers.len() < 2 && !is_news {
            INTERVAL_ALONE
        } else if seen.leads && joining(&seen, limit).next().is_some() {
            INTERVAL_JOINING
        } else {
            INTERVAL
        };
        // What is looked at may be a moment older than the news of it.
        is_news = match tokio::time::timeout(pause, changes.changed()).await {
            Ok(Ok(())) => true,
            Ok(Err(_closed)) => return,
            Err(_elapsed) => false,
        };
    }
}

/// Leads the connections to where the members are now, and drops those to who is none any more.
fn follow(cluster: &Cluster, seen: &Roster) {
    let me = cluster.0.store.member_id();
    for (id, peer) in seen.peers.iter().filter(|(id, _)| **id != me) {
        cluster.0.peers.link(*id, &peer.peer_urls);
    }
    cluster.0.peers.keep(|id| seen.peers.contains_key(&id));
}

/// The members that are to vote, do not yet, and answer.
fn joining(seen: &Roster, limit: Duration) -> impl Iterator<Item = u64> {
    let waiting = seen.peers.iter().filter(|(id, peer)| !peer.learner && !seen.voters.contains(id));
    let answers = move |id: &u64| seen.answered.get(id).is_some_and(|ago| *ago < limit);
    waiting.map(|(id, _)| *id).filter(answers)
}

/// Whether a member has published its name. It did so through the leader, so it can reach the
/// cluster, too, and knows who leads.
fn has_started(cluster: &Cluster, id: u64) -> bool {
    let machine = cluster.0.store.machine().read();
    machine.member(id).is_some_and(|row| !row.name.is_empty() || !row.client_urls.is_empty())
}

/// Catch-up rounds (section 4.2.1 of Ongaro's dissertation): for each joiner, when its round began
/// and where the leader's log ended then.
#[derive(Debug, Default)]
struct Rounds(BTreeMap<u64, (Instant, u64)>);

impl Rounds {
    /// The joiners that have completed a round within `limit`. A small lag alone proves nothing: in
    /// a short log, a member that has stopped following has one, too.
    fn completed(&mut self, now: Instant, seen: &Roster, limit: Duration) -> Vec<u64> {
        let before = std::mem::take(&mut self.0);
        let mut completed = Vec::new();
        for id in joining(seen, limit) {
            let matched = seen.matched.get(&id).copied().unwrap_or(0);
            let mut round = (now, seen.last_index);
            match before.get(&id) {
                Some(open) if matched < open.1 => round = *open,
                Some((begun, _)) if now.duration_since(*begun) < limit => {
                    completed.extend(is_ready(seen, id, limit).then_some(id));
                }
                _ => {}
            }
            self.0.insert(id, round);
        }
        completed
    }
}

/// Whether a joiner has the current membership and nearly all of the log, and a change is possible.
fn is_ready(seen: &Roster, id: u64, limit: Duration) -> bool {
    let matched = seen.matched.get(&id).copied().unwrap_or(0);
    seen.is_settled
        && joining(seen, limit).any(|joiner| joiner == id)
        && matched >= seen.index().max(1)
        && matched + VOTER_LAG_ENTRIES_MAX >= seen.last_index
}

async fn make_voter(cluster: &Cluster, id: u64, limit: Duration) {
    let _turn = cluster.0.turn.lock().await;
    // Some change may have come first.
    let seen = Roster::look(&cluster.0.raft);
    if !seen.leads || !is_ready(&seen, id, limit) {
        return;
    }
    let mut voters = seen.voters.clone();
    voters.insert(id);
    let member_id = format!("{id:x}");
    match seen.replace(&cluster.0.raft, voters, seen.peers.clone()).await {
        Ok(_) => tracing::info!(member_id, "promoted a learner that has caught up"),
        Err(RosterError::Again | RosterError::NotLeader | RosterError::LeaderChanged) => {}
        Err(error) => tracing::warn!(member_id, %error, "cannot promote a learner"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::replication::consensus::Peer;

    const LIMIT: Duration = Duration::from_secs(1);

    /// What the only voter sees of a second member.
    fn seen(matched: u64, last_index: u64) -> Roster {
        let mut seen = Roster::default();
        seen.is_settled = true;
        seen.voters = BTreeSet::from([1]);
        seen.peers = BTreeMap::from([(1, Peer::default()), (2, Peer::default())]);
        seen.last_index = last_index;
        seen.matched = BTreeMap::from([(2, matched)]);
        seen.answered = BTreeMap::from([(2, Duration::from_millis(10))]);
        seen
    }

    #[test]
    fn only_a_member_that_answers_and_has_caught_up_becomes_a_voter() {
        let ready = |change: fn(&mut Roster)| {
            let mut seen = seen(100_000, 100_000);
            change(&mut seen);
            is_ready(&seen, 2, LIMIT)
        };
        assert!(ready(|_| {}));
        assert!(!ready(|seen| seen.last_index *= 2), "far behind");
        assert!(!ready(|seen| seen.answered = BTreeMap::from([(2, 2 * LIMIT)])), "silent");
        assert!(!ready(|seen| seen.peers.get_mut(&2).unwrap().learner = true), "a learner");
        assert!(!ready(|seen| seen.is_settled = false), "another change");
    }

    #[test]
    fn a_joiner_must_reach_a_recent_end_of_the_log() {
        let (mut rounds, begin) = (Rounds::default(), clock::now());
        let mut look = |ms, matched, last_index| {
            let now = begin + Duration::from_millis(ms);
            rounds.completed(now, &seen(matched, last_index), LIMIT) == [2]
        };
        assert!(!look(0, 8, 325));
        assert!(!look(20, 8, 325), "it is stuck near the beginning of a short log");
        assert!(!look(5_000, 325, 400), "that round took too long");
        assert!(look(5_020, 400, 410));
    }
}
