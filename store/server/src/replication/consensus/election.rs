//! The election timer: when this member campaigns.
//!
//! It replaces openraft's, which has one range of timeouts for everything. A silent leader is to be
//! replaced soon after one election timeout, but an election takes two round trips and two syncs in
//! a row, and must not be interrupted by the next one. Nothing here affects safety.
// Differs from etcd: a follower campaigns after one to 1.2 election timeouts, not one to two.

use std::sync::Arc;
use std::time::Duration;

use kijabi_base::backoff::jitter;
use kijabi_base::clock::{self, Instant};
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;

use super::Raft;

/// Election timeouts in which a vote must be answered. The voter syncs first.
pub(crate) const VOTE_TIMEOUTS: u32 = 5;
/// Each term without a leader lengthens the next wait, up to this factor.
const BACKOFF_MAX: u32 = 4;
/// Election timeouts in which the target of a leadership transfer must ask for votes. Before that
/// it ends a running sync, syncs the last entries and syncs its vote.
const TRANSFER_TIMEOUTS: u32 = 3;

/// Avoids split votes: a member that grants a pre-vote lets that candidate go first. It does so
/// once in a term, since the candidate may be unable to win. Cloning shares.
#[derive(Clone)]
pub(crate) struct Precedence {
    timeout: Duration,
    turns: Arc<Mutex<Turns>>,
}

#[derive(Default)]
struct Turns {
    /// When this member last asked for pre-votes.
    campaigned: Option<Instant>,
    /// The term in which it lets another go first, and until when.
    yielded: Option<(u64, Instant)>,
    /// The term whose leader is transferring leadership, and since when.
    transfer: Option<(u64, Instant)>,
}

impl Precedence {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, turns: Arc::default() }
    }

    /// This member has granted a pre-vote for `term`. Of two that campaign at once, the one whose
    /// log and id rank higher goes on.
    pub(crate) fn granted(&self, term: u64, ranks_higher: bool) {
        let mut turns = self.turns.lock();
        let campaigns = turns.campaigned.is_some_and(|at| at.elapsed() < self.timeout);
        if (ranks_higher || !campaigns) && turns.yielded.is_none_or(|(last, _)| last < term) {
            turns.yielded = Some((term, clock::now() + jitter(self.timeout, 1.2..1.7)));
        }
    }

    /// The leader of `term` transfers leadership, so its target goes first.
    pub(crate) fn transfer_begins(&self, term: u64) {
        let mut turns = self.turns.lock();
        if turns.transfer.is_none_or(|(last, _)| last < term) {
            turns.transfer = Some((term, clock::now()));
        }
    }

    /// The target has refused, or cannot be reached.
    pub(super) fn transfer_failed(&self, term: u64) {
        self.turns.lock().transfer.take_if(|(last, _)| *last == term);
    }

    fn awaits_transfer(&self, term: u64) -> bool {
        let transfer = self.turns.lock().transfer;
        transfer.is_some_and(|(last, at)| {
            last == term && at.elapsed() < self.timeout * TRANSFER_TIMEOUTS
        })
    }

    /// How much longer another candidate goes first.
    pub(super) fn remaining(&self) -> Option<Duration> {
        let (_, until) = self.turns.lock().yielded?;
        Some(until.duration_since(clock::now())).filter(|left| !left.is_zero())
    }
}

/// What the timer sees of Raft.
#[derive(Clone, Copy, Debug)]
struct Seen {
    term: u64,
    leads: bool,
    /// For how long the leader of this term has been silent; `None` if none is known.
    silence: Option<Duration>,
}

struct Timer {
    precedence: Precedence,
    term: u64,
    /// Terms in a row that had no leader.
    leaderless: u32,
}

impl Timer {
    /// How long to wait before the next look; `None` if it is time to campaign.
    fn wait(&mut self, seen: Seen) -> Option<Duration> {
        let timeout = self.precedence.timeout;
        let is_new_term = std::mem::replace(&mut self.term, seen.term) != seen.term;
        let lease = seen.silence.and_then(|silence| timeout.checked_sub(silence));
        if let Some(left) = if seen.leads { Some(timeout / 2) } else { lease } {
            self.leaderless = 0;
            self.precedence.turns.lock().yielded = None;
            return Some(left + jitter(timeout, 0.0..0.2));
        }
        if is_new_term && seen.silence.is_none() {
            self.leaderless = (self.leaderless + 1).min(BACKOFF_MAX);
            return Some(jitter(timeout * self.leaderless, 1.2..1.7));
        }
        self.precedence.remaining()
    }
}

/// Campaigns when it is due and `is_fit` allows it. Ends with Raft.
pub(crate) async fn run(
    raft: Raft,
    precedence: Precedence,
    pre_vote: bool,
    is_fit: impl Fn() -> bool,
) {
    let retry = || jitter(precedence.timeout, 0.4..0.6);
    let Some(Seen { term, .. }) = look(&raft).await else { return };
    let mut timer = Timer { precedence: precedence.clone(), term, leaderless: 0 };
    let mut pause = retry();
    loop {
        tokio::time::sleep(pause).await;
        let Some(seen) = look(&raft).await else { return };
        let may_campaign = is_fit() && !precedence.awaits_transfer(seen.term);
        // Only openraft's own timer can end a transfer of leadership that has failed.
        raft.runtime_config().elect(seen.leads && may_campaign);
        let wait = timer.wait(seen);
        if wait.is_none() && may_campaign {
            precedence.turns.lock().campaigned = Some(clock::now());
            if raft.trigger().elect(pre_vote).await.is_err() {
                return;
            }
        }
        pause = wait.unwrap_or_else(retry);
    }
}

/// Raft answers only once its vote is durable, so no wait includes this member's own sync.
async fn look(raft: &Raft) -> Option<Seen> {
    let seen = raft.with_raft_state(|state| {
        let vote = state.vote_ref();
        Seen {
            term: vote.leader_id.term,
            leads: state.server_state == ServerState::Leader,
            silence: state.vote_last_modified().filter(|_| vote.committed).map(|at| at.elapsed()),
        }
    });
    seen.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn timer() -> Timer {
        Timer { precedence: Precedence::new(SECOND), term: 1, leaderless: 0 }
    }

    fn seen(term: u64, silent_ms: Option<u64>) -> Seen {
        Seen { term, leads: false, silence: silent_ms.map(Duration::from_millis) }
    }

    #[test]
    fn each_election_in_a_row_gets_more_time_until_there_is_a_leader() {
        let mut timer = timer();
        let mut wait = |term, silent_ms| timer.wait(seen(term, silent_ms)).map(|it| it.as_millis());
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
        timer.precedence.granted(2, false);
        tokio::time::sleep(timer.wait(seen(1, None)).unwrap()).await;
        timer.precedence.granted(2, true);
        assert_eq!(timer.wait(seen(1, None)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_that_campaign_at_once_the_higher_goes_on() {
        let precedence = Precedence::new(SECOND);
        precedence.turns.lock().campaigned = Some(clock::now());
        precedence.granted(2, false);
        assert_eq!(precedence.remaining(), None);
        precedence.granted(2, true);
        assert!(precedence.remaining().is_some());
    }
}
