//! The barrier for linearizable reads (READ-1): all waiting reads share one ReadIndex round.
//!
//! A read that arrives during a round must wait for the next one, because the current round may
//! have started before a write that the client has seen. On a follower a round is one request to
//! the leader.

use std::sync::Arc;
use std::time::Duration;

use kijabi_store_base::check;
use kijabi_store_base::limits::READ_BARRIER_WAITERS_MAX;
use tokio::sync::{mpsc, oneshot, watch};

use crate::base::error::Error;
use crate::base::ids::{LogIndex, MemberId};
use crate::base::raft_status::RaftStatus;
use crate::replication::read_quorum::ReadQuorum;
use crate::replication::router::Router;
use crate::telemetry::logging::lines;
use crate::telemetry::metrics::Metrics;

/// Delay after a failed round; shorter than an election.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A read that waits for the next round of the read barrier.
pub(crate) type BarrierWaiter = oneshot::Sender<Result<(), Error>>;

/// State of the ReadIndex loop.
pub(crate) struct ReadBarrier {
    pub(crate) member_id: MemberId,
    pub(crate) router: Router,
    pub(crate) quorum: ReadQuorum,
    pub(crate) raft_status: watch::Receiver<RaftStatus>,
    pub(crate) applied: watch::Receiver<LogIndex>,
    /// Timeout of the RPC to the leader, and again of the wait for the applied index.
    pub(crate) timeout: Duration,
    pub(crate) metrics: Arc<Metrics>,
}

/// Creates the queue of waiting reads.
pub(crate) fn queue() -> (mpsc::Sender<BarrierWaiter>, mpsc::Receiver<BarrierWaiter>) {
    mpsc::channel(READ_BARRIER_WAITERS_MAX)
}

/// Runs until the queue closes. Waiters enforce their own request timeouts.
pub(crate) async fn run(mut queue: mpsc::Receiver<BarrierWaiter>, mut barrier: ReadBarrier) {
    let mut waiters: Vec<BarrierWaiter> = Vec::new();
    loop {
        if waiters.is_empty() && queue.recv_many(&mut waiters, READ_BARRIER_WAITERS_MAX).await == 0
        {
            return;
        }
        // Each retry is a new round, so reads that arrived during the last one can join.
        while waiters.len() < READ_BARRIER_WAITERS_MAX
            && let Ok(waiter) = queue.try_recv()
        {
            waiters.push(waiter);
        }
        match barrier.round().await {
            Ok(true) => waiters.drain(..).for_each(|waiter| drop(waiter.send(Ok(())))),
            Ok(false) => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                let before = waiters.len();
                waiters.retain(|waiter| !waiter.is_closed());
                let timed_out = (before - waiters.len()) as u64;
                if timed_out > 0 {
                    lines::slow_read_index(barrier.timeout);
                }
                barrier.metrics.read_indexes_failed.inc_by(timed_out);
                barrier.metrics.slow_read_indexes.inc_by(timed_out);
            }
            Err(error) => {
                waiters.drain(..).for_each(|waiter| drop(waiter.send(Err(error.clone()))));
            }
        }
    }
}

// === impl ReadBarrier ===

impl ReadBarrier {
    /// Runs one round. Returns `false` if it should be retried.
    async fn round(&mut self) -> Result<bool, Error> {
        let applied = *self.applied.borrow();
        let Some(index) = self.read_index().await? else { return Ok(false) };
        check!(Read1, index >= applied, "read index {index}, but entry {applied} was applied");
        let reached = self.applied.wait_for(|applied| *applied >= index);
        match tokio::time::timeout(self.timeout, reached).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(_closed)) => Err(Error::Stopped),
            Err(_elapsed) => Ok(false),
        }
    }

    /// The quorum-confirmed read index; `None` if no leader can confirm one now.
    async fn read_index(&mut self) -> Result<Option<LogIndex>, Error> {
        let leader = self.raft_status.borrow_and_update().leader;
        if let Some(other) = leader.filter(|it| *it != self.member_id) {
            let Some(link) = self.router.link(other) else { return Ok(None) };
            return tokio::select! {
                index = link.read_index(self.quorum.confirmation(), self.timeout) => Ok(index),
                // Do not wait out the timeout on a leader that has been replaced.
                _ = self.raft_status.wait_for(|now| now.leader != leader) => Ok(None),
            };
        }
        self.quorum.read_index(None).await
    }
}
