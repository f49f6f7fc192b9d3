//! The election timer: when this member campaigns.
//!
//! It replaces openraft's, which has one range of timeouts for everything. A silent leader is to be
//! replaced soon after one election timeout, but an election takes two round trips and two syncs in
//! a row, and must not be interrupted by the next one. Nothing here affects safety.
// Differs from etcd: a follower campaigns after one to 1.2 election timeouts, not one to two.

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::backoff::jitter;
use kijabi_common::clock::{self, Instant};
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;

use super::Raft;
use crate::base::ids::Term;

/// Election timeouts in which a vote must be answered. The voter syncs first.
pub(crate) const VOTE_TIMEOUTS: u32 = 5;
/// Each term without a leader lengthens the next wait, up to this factor.
const BACKOFF_MAX: u32 = 4;
/// Election timeouts in which the target of a leadership transfer must ask for votes. Before that
/// it ends a running sync, syncs the last entries and syncs its vote.
const TRANSFER_TIMEOUTS: u32 = 3;

/// Avoids split votes: a member that grants a pre-vote lets that candidate go first. It does so
/// once in a term, since the candidate may be unable to win. Clones share state.
#[derive(Clone)]
pub(crate) struct SplitVoteGuard {
    timeout: Duration,
    state: Arc<Mutex<GuardState>>,
}

#[derive(Default)]
struct GuardState {
    /// When this member last asked for pre-votes.
    last_campaign: Option<Instant>,
    /// The term in which it yields to another candidate, and until when.
    yielded: Option<(Term, Instant)>,
    /// The term whose leader is transferring leadership, and since when.
    transfer: Option<(Term, Instant)>,
}

impl SplitVoteGuard {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, state: Arc::default() }
    }

    /// Records a pre-vote granted for `term`. Of two simultaneous candidates, the one with the
    /// higher last log id and member id continues.
    pub(crate) fn pre_vote_granted(&self, term: Term, ranks_higher: bool) {
        let mut state = self.state.lock();
        let is_campaigning = state.last_campaign.is_some_and(|at| at.elapsed() < self.timeout);
        if (ranks_higher || !is_campaigning) && state.yielded.is_none_or(|(last, _)| last < term) {
            state.yielded = Some((term, clock::now() + jitter(self.timeout, 1.2..1.7)));
        }
    }

    /// The leader of `term` transfers leadership, so its target goes first.
    pub(crate) fn transfer_started(&self, term: Term) {
        let mut state = self.state.lock();
        if state.transfer.is_none_or(|(last, _)| last < term) {
            state.transfer = Some((term, clock::now()));
        }
    }

    /// The target has refused, or cannot be reached.
    pub(super) fn transfer_failed(&self, term: Term) {
        self.state.lock().transfer.take_if(|(last, _)| *last == term);
    }

    fn awaits_transfer(&self, term: Term) -> bool {
        let transfer = self.state.lock().transfer;
        transfer.is_some_and(|(last, at)| {
            last == term && at.elapsed() < self.timeout * TRANSFER_TIMEOUTS
        })
    }

    /// How much longer this member yields to another candidate.
    pub(super) fn remaining_yield(&self) -> Option<Duration> {
        let (_, until) = self.state.lock().yielded?;
        Some(until.duration_since(clock::now())).filter(|left| !left.is_zero())
    }
}

/// The part of Raft's state that the timer needs.
#[derive(Clone, Copy, Debug)]
struct RaftState {
    term: Term,
    is_leader: bool,
    /// Time since the last message from this term's leader; `None` if there is no leader.
    since_leader_contact: Option<Duration>,
}

struct ElectionTimer {
    vote_guard: SplitVoteGuard,
    term: Term,
    /// Consecutive terms without a leader.
    leaderless_terms: u32,
}

impl ElectionTimer {
    /// Time until the next check; `None` if it is time to campaign.
    fn wait(&mut self, raft_state: RaftState) -> Option<Duration> {
        let timeout = self.vote_guard.timeout;
        let is_new_term = std::mem::replace(&mut self.term, raft_state.term) != raft_state.term;
        let lease = raft_state
            .since_leader_contact
            .and_then(|since_leader_contact| timeout.checked_sub(since_leader_contact));
        if let Some(left) = if raft_state.is_leader { Some(timeout / 2) } else { lease } {
            self.leaderless_terms = 0;
            self.vote_guard.state.lock().yielded = None;
            return Some(left + jitter(timeout, 0.0..0.2));
        }
        if is_new_term && raft_state.since_leader_contact.is_none() {
            self.leaderless_terms = (self.leaderless_terms + 1).min(BACKOFF_MAX);
            return Some(jitter(timeout * self.leaderless_terms, 1.2..1.7));
        }
        self.vote_guard.remaining_yield()
    }
}

/// Campaigns when the timer expires and `is_eligible` allows it. Returns when Raft stops.
pub(crate) async fn run(
    raft: Raft,
    vote_guard: SplitVoteGuard,
    pre_vote: bool,
    is_eligible: impl Fn() -> bool,
) {
    let retry = || jitter(vote_guard.timeout, 0.4..0.6);
    let Some(RaftState { term, .. }) = read_raft_state(&raft).await else { return };
    let mut timer = ElectionTimer { vote_guard: vote_guard.clone(), term, leaderless_terms: 0 };
    let mut delay = retry();
    loop {
        tokio::time::sleep(delay).await;
        let Some(raft_state) = read_raft_state(&raft).await else { return };
        let may_campaign = is_eligible() && !vote_guard.awaits_transfer(raft_state.term);
        // Only openraft's own timer can end a transfer of leadership that has failed.
        raft.runtime_config().elect(raft_state.is_leader && may_campaign);
        let wait = timer.wait(raft_state);
        if wait.is_none() && may_campaign {
            vote_guard.state.lock().last_campaign = Some(clock::now());
            if raft.trigger().elect(pre_vote).await.is_err() {
                return;
            }
        }
        delay = wait.unwrap_or_else(retry);
    }
}

/// Raft answers only once its vote is durable, so no wait includes this member's own sync.
async fn read_raft_state(raft: &Raft) -> Option<RaftState> {
    let raft_state = raft.with_raft_state(|state| {
        let vote = state.vote_ref();
        RaftState {
            term: vote.leader_id.term,
            is_leader: state.server_state == ServerState::Leader,
            since_leader_contact: state
                .vote_last_modified()
                .filter(|_| vote.committed)
                .map(|at| at.elapsed()),
        }
    });
    raft_state.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn timer() -> ElectionTimer {
        ElectionTimer {
            vote_guard: SplitVoteGuard::new(SECOND),
            term: Term(1),
            leaderless_terms: 0,
        }
    }

    fn raft_state(term: u64, silent_ms: Option<u64>) -> RaftState {
        RaftState {
            term: Term(term),
            is_leader: false,
            since_leader_contact: silent_ms.map(Duration::from_millis),
        }
    }

    #[test]
    fn election_timeout_backs_off_until_a_leader_is_elected() {
        let mut timer = timer();
        let mut wait =
            |term, silent_ms| timer.wait(raft_state(term, silent_ms)).map(|it| it.as_millis());
        assert!(matches!(wait(1, Some(300)), Some(700..=900)));
        assert_eq!(wait(1, Some(1_001)), None);
        assert!(matches!(wait(2, None), Some(1_200..=1_700)));
        assert_eq!(wait(2, None), None);
        assert!(matches!(wait(3, None), Some(2_400..=3_400)));
        assert!(wait(3, Some(0)).is_some());
        assert!(matches!(wait(4, None), Some(1_200..=1_700)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_candidate_that_cannot_win_delays_others_only_once() {
        let mut timer = timer();
        timer.vote_guard.pre_vote_granted(Term(2), false);
        tokio::time::sleep(timer.wait(raft_state(1, None)).unwrap()).await;
        timer.vote_guard.pre_vote_granted(Term(2), true);
        assert_eq!(timer.wait(raft_state(1, None)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn higher_ranked_of_two_candidates_continues() {
        let vote_guard = SplitVoteGuard::new(SECOND);
        vote_guard.state.lock().last_campaign = Some(clock::now());
        vote_guard.pre_vote_granted(Term(2), false);
        assert_eq!(vote_guard.remaining_yield(), None);
        vote_guard.pre_vote_granted(Term(2), true);
        assert!(vote_guard.remaining_yield().is_some());
    }
}
