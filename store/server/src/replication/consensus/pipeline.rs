//! The pipelined AppendEntries stream to one follower: flow control, piggybacking of the commit
//! index, and which acknowledgements reach Raft.
//!
//! Raft timestamps a request when it emits it, and treats the acknowledgement as proof of
//! leadership at that time. So a request that ends at the same entry as one in flight must not be
//! acknowledged by the earlier one's response (READ-1).

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use kijabi_common::clock::{self, Instant};
use kijabi_proto::peer as pb;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Sleep;
use tonic::Status;

use super::commit_waiters::FollowerWaiters;
use super::retention::Retention;
use crate::base::ids::LogIndex;
use crate::base::limits::REPLICATION_IN_FLIGHT_MAX;
use crate::replication::peer::wire::{self, Malformed};
use crate::replication::types::{LogId, TypeConfig};

type Request = AppendEntriesRequest<TypeConfig>;

/// Timeout for a follower's response. It allows for a slow disk, but drops a silent connection.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Multiplies the timeout after it has expired once: the link may be too slow for a full message.
const SLOW_FACTOR: u32 = 12;
/// If entries follow a commit-only request within this time, the next such request is delayed.
const BACK_TO_BACK: Duration = Duration::from_millis(1);
/// How long a commit index without known waiters is delayed, in the hope of entries to carry it.
// Differs from etcd: followers learn of the last of several commits that much later at most.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(3);

/// Unacknowledged requests, in order; at most [`REPLICATION_IN_FLIGHT_MAX`].
#[derive(Debug, Default)]
pub(super) struct Inflights {
    /// Each request's last log id, or its `prev_log_id` if it has no entries.
    last_ids: Mutex<VecDeque<Option<LogId>>>,
    /// Whether any response has arrived on this stream.
    has_ack: AtomicBool,
    acked: Notify,
}

/// Pulls requests from Raft and turns them into wire messages.
pub(super) struct RequestStream<S> {
    pub(super) input: S,
    pub(super) inflights: Arc<Inflights>,
    /// The leader's last log index.
    pub(super) appended: watch::Receiver<Option<LogIndex>>,
    pub(super) waiters: Arc<FollowerWaiters>,
    pub(super) retention: Retention,
    pub(super) progress: Progress,
    pub(super) commit_delay: CommitDelay,
}

/// What has been sent on this stream.
#[derive(Debug, Default)]
pub(super) struct Progress {
    last: Option<LogIndex>,
    committed: LogIndex,
    /// Raft has nothing more to send.
    ended: bool,
}

/// Decides whether to delay a request that carries only a commit index.
#[derive(Debug)]
pub(super) struct CommitDelay {
    /// When Raft emitted such a request.
    commit_only_at: Option<Instant>,
    /// Whether to delay: set if entries closely followed the previous commit-only request.
    is_enabled: bool,
    /// Ends the delay. It is reset only after it has expired, because each reset wakes the
    /// runtime's timer driver.
    timer: Pin<Box<Sleep>>,
}

/// What to do with an acknowledgement.
#[derive(Debug, PartialEq, Eq)]
enum AckAction {
    /// Pass it to Raft.
    Deliver,
    /// Drop it: a later request ends at the same entry, and Raft would credit it to that one.
    Skip,
}

// === impl Inflights ===

impl Inflights {
    pub(super) fn is_empty(&self) -> bool {
        self.last_ids.lock().is_empty()
    }

    fn has_ack(&self) -> bool {
        self.has_ack.load(Ordering::Acquire)
    }

    fn is_full(&self) -> bool {
        self.last_ids.lock().len() >= REPLICATION_IN_FLIGHT_MAX
    }

    fn push(&self, last_id: Option<LogId>) {
        self.last_ids.lock().push_back(last_id);
    }

    /// Acknowledges the oldest request with the follower's matched log id.
    fn ack(&self, matched: Option<&LogId>) -> AckAction {
        let repeated = {
            let mut last_ids = self.last_ids.lock();
            last_ids.pop_front();
            last_ids.front().is_some_and(|next| next.as_ref() == matched)
        };
        self.has_ack.store(true, Ordering::Release);
        self.acked.notify_one();
        if repeated { AckAction::Skip } else { AckAction::Deliver }
    }

    /// The next response to pass to Raft. Fails if requests are in flight and none arrives in time.
    pub(super) async fn next_response(
        &self,
        responses: &mut tonic::Streaming<pb::AppendResponse>,
        is_slow: &AtomicBool,
    ) -> Result<Option<Result<AppendResult<TypeConfig>, Malformed>>, Status> {
        loop {
            // A request sent during this wait has not had a full timeout yet.
            let was_idle = self.is_empty();
            let factor = if is_slow.load(Ordering::Relaxed) { SLOW_FACTOR } else { 1 };
            match tokio::time::timeout(RESPONSE_TIMEOUT * factor, responses.message()).await {
                Ok(Ok(Some(response))) => {
                    let response = wire::to_append_result(response);
                    let action = match &response {
                        Ok(Ok(matched)) => self.ack(matched.as_ref()),
                        Ok(Err(_)) | Err(_) => AckAction::Deliver,
                    };
                    if action == AckAction::Deliver {
                        return Ok(Some(response));
                    }
                }
                Ok(Ok(None)) => return Ok(None),
                Ok(Err(status)) => return Err(status),
                Err(_elapsed) if was_idle => {}
                Err(_elapsed) => {
                    is_slow.store(true, Ordering::Relaxed);
                    return Err(Status::deadline_exceeded("entries are not answered"));
                }
            }
        }
    }
}

// === impl RequestStream ===

impl<S: Stream<Item = Request> + Send + Unpin> RequestStream<S> {
    /// The next request; `None` if Raft ends the stream.
    pub(super) async fn next(&mut self) -> Option<pb::AppendRequest> {
        if self.progress.ended {
            return None;
        }
        self.ready_to_send().await;
        let request = self.input.next().await?;
        self.commit_delay.observe(&request);
        let request = self.piggyback_commit(request).await;
        let silent = self.needs_no_ack(&request);
        self.progress.last = last_log_id(&request).map(|id| id.index);
        self.progress.committed = self.progress.committed.max(leader_commit(&request));
        if !silent {
            self.inflights.push(last_log_id(&request));
        }
        // Cannot fail: the entries were read from the log in this encoding.
        Some(pb::AppendRequest { silent, ..wire::from_append(request).ok()? })
    }

    /// A commit-only request needs no response if all earlier ones are acknowledged and the stream
    /// continues: Raft counts the next response for it too.
    fn needs_no_ack(&self, request: &Request) -> bool {
        request.entries.is_empty()
            && self.inflights.has_ack()
            && self.inflights.is_empty()
            && !self.progress.ended
            && !self.retention.blocks_purge(self.progress.last.unwrap_or(0))
    }

    /// Waits for new entries, an empty window or a waiter on the follower. Otherwise Raft would
    /// emit only a commit index, which pending responses may advance again.
    async fn ready_to_send(&mut self) {
        loop {
            if !self.inflights.is_full() {
                let has_entries = *self.appended.borrow_and_update() > self.progress.last;
                let has_waiters = self.waiters.waits_beyond(self.progress.committed);
                if has_entries || has_waiters || self.inflights.is_empty() {
                    return;
                }
            }
            tokio::select! {
                () = self.inflights.acked.notified() => {}
                _ = self.appended.changed() => {}
                () = self.waiters.advanced() => {}
            }
        }
    }

    /// Delays a commit index without waiters, so that the next entries carry it. With a single
    /// sequential client, the follower then wakes once for each write instead of twice.
    async fn piggyback_commit(&mut self, mut request: Request) -> Request {
        // Only with an empty window: an earlier response would pass for this request's (READ-1).
        while request.entries.is_empty()
            && self.commit_delay.is_enabled
            && self.inflights.is_empty()
            && !self.waiters.waits_beyond(self.progress.committed)
        {
            tokio::select! {
                biased;
                next = self.input.next() => match next {
                    Some(next) => {
                        self.commit_delay.observe(&next);
                        request = next;
                    }
                    None => {
                        self.progress.ended = true;
                        break;
                    }
                },
                () = self.waiters.advanced() => {}
                () = self.commit_delay.expired() => {}
            }
        }
        request
    }
}

// === impl CommitDelay ===

impl Default for CommitDelay {
    fn default() -> Self {
        let timer = Box::pin(tokio::time::sleep(Duration::ZERO));
        Self { commit_only_at: None, is_enabled: false, timer }
    }
}

impl CommitDelay {
    /// Records a request that Raft emitted.
    fn observe(&mut self, request: &Request) {
        if request.entries.is_empty() {
            self.commit_only_at.get_or_insert_with(clock::now);
        } else if let Some(emitted_at) = self.commit_only_at.take() {
            self.is_enabled = emitted_at.elapsed() < BACK_TO_BACK;
        }
    }

    /// Resolves when the delay is over.
    async fn expired(&mut self) {
        let now = clock::now();
        if self.timer.deadline() <= now {
            self.timer.as_mut().reset(now + COMMIT_DELAY_MAX);
        }
        self.timer.as_mut().await;
        self.is_enabled = false;
    }
}

fn last_log_id(request: &Request) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

fn leader_commit(request: &Request) -> LogIndex {
    request.leader_commit.map_or(0, |id| id.index)
}

#[cfg(test)]
mod tests {
    use kijabi_common::tasks;
    use openraft::EntryPayload;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::super::commit_waiters::CommitWaiters;
    use super::*;
    use crate::base::ids::{MemberId, Term};
    use crate::replication::types::{Entry, Vote, from_disk_id};

    /// The leader's side of a stream to follower 7.
    struct Leader {
        raft: mpsc::Sender<Request>,
        log: watch::Sender<Option<u64>>,
        commit_waiters: CommitWaiters,
        inflights: Arc<Inflights>,
        sent: mpsc::Receiver<pb::AppendRequest>,
    }

    fn id(index: u64) -> LogId {
        from_disk_id(kijabi_disk::wal::LogId { term: 1, index })
    }

    impl Leader {
        /// Starts with entry 1 sent and acknowledged.
        async fn new(delays_commit: bool) -> Self {
            let (raft, input) = mpsc::channel(8);
            let (log, commit_waiters) = (watch::Sender::new(None), CommitWaiters::default());
            let inflights = Arc::<Inflights>::default();
            let mut requests = RequestStream {
                input: ReceiverStream::new(input),
                inflights: Arc::clone(&inflights),
                appended: log.subscribe(),
                waiters: commit_waiters.follower(MemberId(7)),
                retention: Retention::default(),
                progress: Progress::default(),
                commit_delay: CommitDelay { is_enabled: delays_commit, ..CommitDelay::default() },
            };
            let (sender, sent) = mpsc::channel(8);
            tasks::spawn("stream", async move {
                while let Some(request) = requests.next().await {
                    let _ = sender.try_send(request);
                }
                assert!(requests.next().await.is_none(), "it stays at its end");
            });
            let mut leader = Self { raft, log, commit_waiters, inflights, sent };
            leader.emit(0, 1, 0);
            assert_eq!(leader.poll_sent().await, Some((1, 0, false)));
            assert!(leader.delivers_ack(1));
            leader
        }

        /// Makes Raft emit the entries in `(after, up_to]` and a commit index.
        fn emit(&self, after: u64, up_to: u64, committed: u64) {
            let entry = |index| Entry { log_id: id(index), payload: EntryPayload::Blank };
            let request = Request {
                vote: Vote::new_committed(Term(1), MemberId(1)),
                prev_log_id: Some(id(after)),
                entries: (after + 1..=up_to).map(entry).collect(),
                leader_commit: Some(id(committed)),
            };
            self.raft.try_send(request).unwrap();
            self.log.send_replace(Some(up_to));
        }

        /// The request sent without delay: entry count, commit index and `silent` flag.
        async fn poll_sent(&mut self) -> Option<(usize, u64, bool)> {
            // The paused clock does not advance while tasks are runnable.
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            let next = self.sent.try_recv().ok()?;
            let committed = next.committed.map_or(0, |id| id.index);
            Some((next.entries.len(), committed, next.silent))
        }

        /// Acknowledges the oldest request; returns whether Raft would see that.
        fn delivers_ack(&self, matched: u64) -> bool {
            self.inflights.ack(Some(&id(matched))) == AckAction::Deliver
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_without_waiters_piggybacks_on_next_entries() {
        let mut leader = Leader::new(false).await;
        // Whether entries follow soon is not known yet.
        leader.emit(1, 1, 1);
        assert_eq!(leader.poll_sent().await, Some((0, 1, true)));
        leader.emit(1, 2, 1);
        assert_eq!(leader.poll_sent().await, Some((1, 1, false)));
        assert!(leader.delivers_ack(2));
        // They did, so this commit is delayed and piggybacks on the next entries.
        leader.emit(2, 2, 2);
        assert_eq!(leader.poll_sent().await, None);
        leader.emit(2, 3, 2);
        assert_eq!(leader.poll_sent().await, Some((1, 2, false)));
        assert!(leader.delivers_ack(3));
        // No entries follow, so it is sent alone, and the next commit is not delayed.
        leader.emit(3, 3, 3);
        assert_eq!(leader.poll_sent().await, None);
        tokio::time::sleep(COMMIT_DELAY_MAX).await;
        assert_eq!(leader.poll_sent().await, Some((0, 3, true)));
        leader.emit(3, 4, 3);
        assert_eq!(leader.poll_sent().await, Some((1, 3, false)));
        assert!(leader.delivers_ack(4));
        leader.emit(4, 4, 4);
        assert_eq!(leader.poll_sent().await, Some((0, 4, true)));
    }

    #[tokio::test(start_paused = true)]
    async fn commit_with_waiters_is_sent_at_once() {
        let mut leader = Leader::new(true).await;
        // A forwarded proposal waits for its commit.
        let proposed = leader.commit_waiters.track_proposal(MemberId(7));
        leader.emit(1, 1, 1);
        assert_eq!(leader.poll_sent().await, Some((0, 1, true)));
        proposed.committed(1);
        drop(proposed);
        // So does a read, even if the commit is already being delayed.
        leader.emit(1, 1, 2);
        assert_eq!(leader.poll_sent().await, None);
        leader.commit_waiters.track_read(MemberId(7), 2);
        assert_eq!(leader.poll_sent().await, Some((0, 2, true)));
        // No waiters are left.
        leader.emit(1, 1, 3);
        assert_eq!(leader.poll_sent().await, None);
    }

    /// READ-1: Raft dates an acknowledgement by the last request that ends at the acknowledged
    /// entry.
    #[tokio::test(start_paused = true)]
    async fn earlier_response_does_not_acknowledge_later_request() {
        let mut leader = Leader::new(true).await;
        leader.emit(1, 2, 1);
        assert_eq!(leader.poll_sent().await, Some((1, 1, false)));
        // A commit is not pulled from Raft while a request is in flight,
        leader.emit(2, 2, 2);
        assert_eq!(leader.poll_sent().await, None);
        // unless it has a waiter; then it needs its own response.
        leader.commit_waiters.track_read(MemberId(7), 2);
        assert_eq!(leader.poll_sent().await, Some((0, 2, false)));
        assert!(!leader.delivers_ack(2));
        assert!(leader.delivers_ack(2));
        assert!(leader.inflights.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn last_request_of_a_stream_needs_a_response() {
        let mut leader = Leader::new(true).await;
        leader.emit(1, 1, 1);
        assert_eq!(leader.poll_sent().await, None);
        leader.raft = mpsc::channel(8).0;
        assert_eq!(leader.poll_sent().await, Some((0, 1, false)));
        assert_eq!(leader.sent.recv().await, None);
    }
}
