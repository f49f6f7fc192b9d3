//! Confirms for a linearizable read (READ-1) that this member still leads, with as few messages as
//! a quorum needs. docs/design/store.md has the safety argument.
//!
//! Time decides only whom to ask and when. Whatever is unusual is left to Raft's own round of
//! heartbeats, which is always enough.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kijabi_common::clock::{self, Instant};
use kijabi_proto::peer::Confirmation;
use openraft::errors::RaftError;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use openraft::{RaftState, ReadPolicy, ServerState};
use parking_lot::Mutex;

use super::consensus::{Network, TypeConfig};
use super::peer::wire;
use super::router::Router;
use crate::base::error::Error;
use crate::base::ids::{LogIndex, MemberId, Term};

/// How often all voters are asked, to learn which answer first.
const RANKING_INTERVAL: Duration = Duration::from_secs(1);
/// A quorum is late after twice its usual time, plus this.
const LATE_MARGIN: Duration = Duration::from_millis(5);

/// Gives confirmations as a follower, and collects them as the leader. Clones share state.
#[derive(Clone)]
pub(crate) struct ReadQuorum {
    member_id: MemberId,
    router: Router,
    network: Arc<Network>,
    ranking: Arc<Mutex<Ranking>>,
}

/// What a leader had when the read had arrived.
struct Leadership {
    term: Term,
    committed: LogIndex,
    voters: BTreeSet<MemberId>,
}

/// The result of the last round that asked all voters.
#[derive(Default)]
struct Ranking {
    /// Those that made the quorum, in the order of their responses.
    first: Vec<MemberId>,
    took: Duration,
    /// `None` once they have been late.
    measured_at: Option<Instant>,
}

impl Leadership {
    /// `None` unless this member leads, has committed an entry of its term, and has one committed
    /// set of voters.
    fn settled(state: &RaftState<TypeConfig>) -> Option<Self> {
        let (term, committed) = (state.vote_ref().leader_id.term, state.local_committed()?);
        let membership = state.membership_state.effective();
        let [voters] = &membership.membership().get_joint_config()[..] else { return None };
        let is_settled = state.server_state == ServerState::Leader
            && committed.leader_id.term == term
            && membership.log_id().is_some_and(|id| id.index <= committed.index);
        is_settled.then(|| Self { term, committed: committed.index, voters: voters.clone() })
    }
}

impl Ranking {
    /// Keeps the `missing` quickest of `voters`, or all if it is time to rank them.
    fn choose(&self, voters: &mut Vec<MemberId>, missing: usize) {
        let is_current = self.measured_at.is_some_and(|at| at.elapsed() < RANKING_INTERVAL);
        let first = self.first.iter().filter(|id| voters.contains(id)).take(missing);
        let first: Vec<MemberId> = first.copied().collect();
        if is_current && first.len() == missing {
            *voters = first;
        }
    }
}

impl ReadQuorum {
    pub(crate) fn new(member_id: MemberId, router: Router, network: Network) -> Self {
        Self { member_id, router, network: Arc::new(network), ranking: Arc::default() }
    }

    /// This member's confirmation as of now. The log has each term before the member acts in it.
    /// One that is under repair, or whose log is stalled, gives none.
    pub(crate) fn confirmation(&self) -> Option<Confirmation> {
        let log = &self.network.log;
        let term = log.vote().ok()??.leader_id.term.0;
        let last = log.last().as_ref().map(wire::from_id);
        self.network.may_campaign().then_some(Confirmation { term, last })
    }

    /// The read index for reads that began before this call, and before `reader` gave its
    /// confirmation. `None` if this member is not confirmed as the leader.
    pub(crate) async fn read_index(
        &self,
        reader: Option<(MemberId, Confirmation)>,
    ) -> Result<Option<LogIndex>, Error> {
        let leadership = self.router.raft().with_raft_state(Leadership::settled).await;
        let Some(Leadership { term, committed, voters }) =
            leadership.map_err(|_fatal| Error::Stopped)?
        else {
            return self.heartbeat_round().await;
        };
        let reader = reader.filter(|(id, it)| self.confirms(term, *id, it)).map(|(id, _)| id);
        let is_unheard = |id: &MemberId| *id != self.member_id && Some(*id) != reader;
        let mut others: Vec<MemberId> = voters.iter().copied().filter(is_unheard).collect();
        let quorum = voters.len() / 2 + 1;
        let missing = quorum.saturating_sub(voters.len() - others.len());
        if missing == 0 {
            return Ok(Some(committed));
        }
        let all = others.len();
        let late = {
            let ranking = self.ranking.lock();
            ranking.choose(&mut others, missing);
            2 * ranking.took + LATE_MARGIN
        };
        let mut asking = std::pin::pin!(self.ask(term, &others, missing, others.len() == all));
        let in_time = tokio::time::timeout(late, &mut asking).await;
        if in_time == Ok(true) {
            return Ok(Some(committed));
        }
        self.ranking.lock().measured_at = None;
        tokio::select! {
            biased;
            true = asking, if in_time.is_err() => Ok(Some(committed)),
            index = self.heartbeat_round() => index,
        }
    }

    /// Whether `missing` of `voters` confirm `term`.
    async fn ask(&self, term: Term, voters: &[MemberId], missing: usize, ranks: bool) -> bool {
        let started = clock::now();
        let ask = |id: MemberId| async move {
            let client = self.router.link(id)?.reads;
            self.confirms(term, id, &client.confirmation().await?).then_some(id)
        };
        let mut responses: FuturesUnordered<_> = voters.iter().copied().map(ask).collect();
        let mut first = Vec::new();
        while first.len() < missing {
            if first.len() + responses.len() < missing {
                return false;
            }
            first.extend(responses.next().await.flatten());
        }
        if ranks {
            let measured_at = Some(clock::now());
            *self.ranking.lock() = Ranking { first, took: started.elapsed(), measured_at };
        }
        true
    }

    /// A member that lacks entries that it has acknowledged may have lost a later term, too.
    fn confirms(&self, term: Term, member: MemberId, confirmation: &Confirmation) -> bool {
        let metrics = self.router.raft().metrics();
        let matched =
            metrics.borrow_watched().replication.as_ref().and_then(|all| *all.get(&member)?);
        confirmation.last.map(wire::to_id) >= matched && (confirmation.term == term.0)
    }

    /// Raft's ReadIndex: a heartbeat to every voter.
    async fn heartbeat_round(&self) -> Result<Option<LogIndex>, Error> {
        match self.router.raft().get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(read) => Ok(Some(read.read_log_id().index())),
            Err(RaftError::APIError(_not_confirmed)) => Ok(None),
            Err(RaftError::Fatal(_)) => Err(Error::Stopped),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_quickest_voters_are_asked_while_their_ranking_is_current() {
        let first = vec![MemberId(4), MemberId(2)];
        let ranking = Ranking { first, took: Duration::ZERO, measured_at: Some(clock::now()) };
        let chosen = |voters: &[u64], missing| {
            let mut voters = voters.iter().copied().map(MemberId).collect();
            ranking.choose(&mut voters, missing);
            voters.iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(chosen(&[2, 3, 4, 5], 2), [4, 2]);
        assert_eq!(chosen(&[2, 3, 5], 1), [2], "4 is the reader");
        assert_eq!(chosen(&[2, 3, 5], 2), [2, 3, 5], "4 was removed");
        tokio::time::advance(RANKING_INTERVAL).await;
        assert_eq!(chosen(&[2, 3, 4, 5], 2), [2, 3, 4, 5]);
    }
}
