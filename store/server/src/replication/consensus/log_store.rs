//! openraft's log storage on the WAL of `kijabi-disk`.
//!
//! `append` only queues entries. Its callback runs after the fsync (WAL-1), either on the WAL
//! thread or before `append` returns. `save_vote` waits for the fsync.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures::Stream;
use kijabi_common::tasks;
use kijabi_disk::wal::{Wal, WalError, Writes};
use kijabi_store_base::holds;
use openraft::OptionalSend;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::{Notify, oneshot, watch};

use crate::base::ids::{LogIndex, Term};
use crate::base::limits::REPLICATION_MESSAGE_BYTES;
use crate::base::task_group;
use crate::replication::types::{
    Entry, LogId, TypeConfig, Vote, decode, encode, from_disk, from_disk_id,
};
use crate::replication::types::{to_disk, to_disk_id};
use crate::telemetry::logging::lines;

/// Size of one log read, where a partial result is allowed.
const READ_BYTES_MAX: usize = REPLICATION_MESSAGE_BYTES;
const READ_RETRY: std::time::Duration = std::time::Duration::from_secs(1);

/// The Raft log. Clones share state.
#[derive(Clone)]
pub(crate) struct LogStore {
    wal: Wal,
    /// The last entry that Raft has appended.
    appended: Arc<watch::Sender<Option<LogIndex>>>,
    /// Signals entries to write once they have been sent to the followers.
    write_pending: Arc<Notify>,
}

// === impl LogStore ===

impl LogStore {
    pub(crate) fn new(wal: Wal) -> Self {
        let appended = Arc::new(watch::Sender::new(wal.last().map(|id| id.index)));
        Self { wal, appended, write_pending: Arc::default() }
    }

    /// Subscribes to the last appended index, which tells replication that there are entries to
    /// send.
    pub(super) fn appended(&self) -> watch::Receiver<Option<LogIndex>> {
        self.appended.subscribe()
    }

    /// When the WAL leaves a write to its caller, does it in Raft's task after the entries were
    /// sent.
    pub(super) async fn write_after_sending(self) {
        loop {
            self.write_pending.notified().await;
            task_group::yield_until_idle().await;
            self.wal.write();
        }
    }

    pub(crate) fn last_index(&self) -> Option<LogIndex> {
        self.wal.last().map(|id| id.index)
    }

    /// The last entry, or the last purged one.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.wal.last().map(from_disk_id)
    }

    /// Whether `id` is in the log or is the last purged entry.
    pub(crate) fn has(&self, id: &LogId) -> bool {
        self.wal.has(to_disk_id(id))
    }

    /// The last vote that was saved.
    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        self.wal.vote().map(|vote| decode(&vote)).transpose()
    }

    /// Returns once all queued records are durable.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let (done, durable) = oneshot::channel();
        let callback = Box::new(move |result| _ = done.send(result));
        if self.wal.append(Vec::new(), callback).map_err(to_io)? == Writes::CallerSoon {
            self.wal.write();
        }
        durable.await.map_err(|_| to_io(WalError::Closed))?.map_err(to_io)
    }

    /// Fails if the current leader's log conflicts with a locally committed entry. Raft does not
    /// check this, since it happens only after members lost data unnoticed.
    pub(crate) fn check_leader(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), String> {
        let Some(committed) = self.wal.committed() else { return Ok(()) };
        let ids = request.prev_log_id.iter().chain(request.entries.iter().map(|it| &it.log_id));
        let mut ids_up_to_commit = ids.take_while(|id| id.index <= committed.index);
        let Some(conflict) = ids_up_to_commit.find(|id| id.leader_id.term > Term(committed.term))
        else {
            return Ok(());
        };
        if self.vote().is_ok_and(|local| local > Some(request.vote)) {
            return Ok(());
        }
        Err(format!(
            "the leader lacks entries {} to {}, which were committed: this member may have their \
             last copy. Save it with `kijabi export`, then replace the member",
            conflict.index, committed.index
        ))
    }

    /// Uncached entries are read on a blocking thread, so that Raft's task never waits for the
    /// disk.
    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let entries = match self.wal.read_cached(range.clone(), bytes_max) {
            Some(entries) => entries,
            None => {
                let wal = self.wal.clone();
                let read = tasks::blocking(move || wal.read(range, bytes_max)).await;
                read.map_err(io::Error::other)?.map_err(to_io)?
            }
        };
        entries.into_iter().map(from_disk).collect()
    }
}

fn to_io(error: WalError) -> io::Error {
    io::Error::other(error)
}

fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read(to_range(&range), usize::MAX).await
    }

    /// For replication. An error would stop Raft, whereas an empty result only delays one follower
    /// until the read succeeds or the scrub has discarded the corrupt entries.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        match self.read(start..end, READ_BYTES_MAX).await {
            Err(error) if error.get_ref().is_some_and(|it| it.is::<WalError>()) => {
                tracing::warn!(%error, "cannot read the entries that a follower lacks");
                tokio::time::sleep(READ_RETRY).await;
                Ok(Vec::new())
            }
            read => read,
        }
    }

    /// For applying. Reads in chunks, so that a long catch-up does not hold the whole log in
    /// memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let chunks = futures::stream::try_unfold(
            (self.clone(), to_range(&range)),
            |(log, rest)| async move {
                let chunk = log.read(rest.clone(), READ_BYTES_MAX).await?;
                let Some(last) = chunk.last() else { return Ok(None) };
                let next = last.log_id.index + 1..rest.end;
                log.wal.applied_before(next.start);
                let chunk = futures::stream::iter(chunk.into_iter().map(Ok));
                io::Result::Ok(Some((chunk, (log, next))))
            },
        );
        Box::pin(futures::TryStreamExt::try_flatten(chunks))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.vote()
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.wal.purged().map(from_disk_id),
            last_log_id: self.wal.last().map(from_disk_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    /// A granted vote must be durable, but its `committed` flag need not be: after a restart the
    /// leader supplies it again, and syncing the leader's first entry syncs the flag too. This
    /// saves each member one fsync in each election.
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let saved = self.read_vote().await?;
        holds!(
            saved.is_none_or(|it| it.leader_id.term <= vote.leader_id.term),
            "{vote} after {saved:?}"
        );
        if vote.committed && saved.is_some_and(|saved| saved.leader_id == vote.leader_id) {
            return self.wal.save_vote(encode(vote)?, None).map_err(to_io);
        }
        let (done, durable) = oneshot::channel();
        let callback = Box::new(move |result| {
            let _ = done.send(result);
        });
        self.wal.save_vote(encode(vote)?, Some(callback)).map_err(to_io)?;
        durable.await.map_err(|_| to_io(WalError::Closed))?.map_err(to_io)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        match committed {
            Some(id) => self.wal.save_committed(to_disk_id(&id)).map_err(to_io),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.wal.committed().map(from_disk_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(to_disk).collect::<io::Result<Vec<_>>>()?;
        let callback = Box::new(move |result: Result<(), WalError>| {
            callback.io_completed(result.map_err(to_io));
        });
        let last = entries.last().map(|entry| entry.id.index);
        let writes = self.wal.append(entries, callback).map_err(to_io)?;
        self.appended.send_replace(last);
        if writes == Writes::CallerSoon {
            self.write_pending.notify_one();
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let committed = self.wal.committed();
        holds!(
            committed.is_none_or(|it| it.index < from),
            "{committed:?} is truncated from {from}"
        );
        self.wal.truncate_from(from).map_err(to_io)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.wal.purge(to_disk_id(&log_id)).map_err(to_io)?;
        lines::log_compacted(log_id.index);
        Ok(())
    }
}
