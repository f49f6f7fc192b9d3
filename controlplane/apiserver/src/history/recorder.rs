//! Follows every change of the store and records it. A failure stops the history alone, until it passes.

use std::collections::VecDeque;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, LazyLock};

use futures::StreamExt as _;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_history::{Author, Batch, Change, History, ObjectId, Position, Settings};
use prometheus::{IntGauge, register_int_gauge};
use prost::Message as _;

use super::content::{AsStored, id_of, kept};
use super::{HistoryReader, Peers, Progress, relist};
use crate::backend::storage::{
    AUTHOR_KEY, Feed, FeedItem, KeyEvent, KeyRange, Revision, StoreError,
};
use crate::base::limits::{
    EVENT_TTL_SECONDS, HISTORY_BATCH_BYTES, HISTORY_CLOCK_SKEW_MS, HISTORY_FREE_BYTES_MIN,
    HISTORY_LINGER, HISTORY_READ_AHEAD_MAX, HISTORY_RETRY_PERIOD, HISTORY_SETTLE_PERIOD,
    HISTORY_UPKEEP_MS,
};

/// The prefix of erasure markers. Each value is the key of the object to erase.
pub(super) const ERASED: &str = "kijabi-history/erased";

static RECORDING: LazyLock<Option<IntGauge>> = LazyLock::new(|| {
    register_int_gauge!("kijabi_history_recording", "1 while changes of objects are recorded.").ok()
});
static BYTES: LazyLock<Option<IntGauge>> = LazyLock::new(|| {
    register_int_gauge!("kijabi_history_bytes", "Bytes of the history's budget in use.").ok()
});
static MEMORY: LazyLock<Option<IntGauge>> = LazyLock::new(|| {
    register_int_gauge!("kijabi_history_rocksdb_memory_bytes", "Memory that its RocksDB holds.")
        .ok()
});

/// Why recording has stopped.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    History(#[from] kijabi_history::Error),
    #[error("only {0} MiB are free on its disk")]
    DiskFull(u64),
    #[error(transparent)]
    Panic(#[from] tokio::task::JoinError),
}

/// The one writer of a server's history.
#[derive(Debug)]
pub(crate) struct Recorder {
    reader: Arc<HistoryReader>,
    peers: Peers,
}

impl Drop for Recorder {
    /// Closes the database, so that the next server of this process can open it.
    fn drop(&mut self) {
        self.reader.progress.send_replace(Progress::default());
    }
}

impl Recorder {
    pub(crate) fn new(reader: Arc<HistoryReader>, peers: Peers) -> Self {
        Self { reader, peers }
    }

    /// Records until `shutdown`.
    pub(crate) async fn run(self, shutdown: Shutdown) {
        let retrying = async {
            loop {
                let Err(failure) = self.record().await;
                self.report(&failure);
                tokio::time::sleep(HISTORY_RETRY_PERIOD).await;
            }
        };
        tokio::select! {
            () = shutdown.wait() => {}
            () = retrying => {}
        }
    }

    fn report(&self, failure: &Failure) {
        // Store errors are logged elsewhere, and lose nothing here.
        if matches!(failure, Failure::Store(_)) {
            return tracing::debug!(%failure, "the history waits for the store");
        }
        RECORDING.iter().for_each(|gauge| gauge.set(0));
        self.reader.progress.send_modify(|progress| {
            if progress.stopped.replace(failure.to_string()).is_none() {
                let directory = self.reader.directory.display();
                tracing::error!(%failure, %directory, "the history has stopped; the cluster goes on");
            }
            if !matches!(failure, Failure::DiskFull(_)) {
                progress.history = None;
            }
        });
    }

    async fn record(&self) -> Result<std::convert::Infallible, Failure> {
        let HistoryReader { client, progress, directory, .. } = &*self.reader;
        let history = self.open().await?;
        check_space(directory)?;
        // Before anything is written by this boot's clock.
        self.upkeep(&history, clock::wall_ms(), 0).await?;
        let recorded = || history.summary(clock::wall_ms()).map(|summary| summary.revision);
        let mut has_asked = !self.reader.config.asks_peers;
        loop {
            let current = client.current_revision(&KeyRange::all()).await?;
            // A store that is behind the history has been replaced by an older one.
            if let Some(from) = recorded().filter(|from| *from <= current.0) {
                match self.follow(&history, from).await {
                    Err(Failure::Store(StoreError::Compacted)) => {}
                    ended => return ended,
                }
            }
            progress.send_modify(|progress| progress.revision = 0);
            if std::mem::replace(&mut has_asked, true)
                || !self.peers.copy(&history, directory).await?
            {
                relist::run(client, &history).await?;
            }
        }
    }

    async fn open(&self) -> Result<Arc<History>, Failure> {
        let HistoryReader { client, progress, directory, config, .. } = &*self.reader;
        let open = progress.borrow().history.clone();
        if let Some(history) = open {
            return Ok(history);
        }
        let content =
            AsStored { client: client.clone(), runtime: tokio::runtime::Handle::current() };
        let retention = u64::try_from(config.retention.as_millis()).unwrap_or(u64::MAX);
        let (settings, directory) =
            (Settings { retention, budget: config.budget_bytes }, directory.clone());
        let opening = tasks::blocking(move || {
            let history = History::open(&directory, settings, Box::new(content))?;
            history.import().map(|()| Arc::new(history))
        });
        let history = opening.await??;
        progress.send_modify(|progress| progress.history = Some(history.clone()));
        Ok(history)
    }

    async fn follow(
        &self,
        history: &Arc<History>,
        from: i64,
    ) -> Result<std::convert::Infallible, Failure> {
        let (client, range) = (&self.reader.client, KeyRange::all());
        let feed = Feed::open_lingering(client, &range, Revision(from), HISTORY_LINGER).await?;
        let feed = feed.without_copies();
        feed.request_progress();
        self.advance(from);
        // As a stream, so that a cancelled wait loses nothing.
        let next = |mut feed: Feed| async { Some((feed.next().await, feed)) };
        let mut feed = pin!(futures::stream::unfold(feed, next));
        let (mut last_upkeep, mut settle_at) = ((0, clock::now()), None);
        loop {
            let mut all = FeedItem::default();
            let (mut bytes, mut item) = (0, settling(history, &mut settle_at, feed.next()).await?);
            let deadline = clock::now() + HISTORY_LINGER;
            while let Some(FeedItem { mut changes, revision }) = item.transpose()? {
                changes.retain(|change| {
                    !change.key.starts_with(b"/registry/leases/")
                        && !change.key.starts_with(b"/registry/masterleases/")
                });
                bytes += changes
                    .iter()
                    .flat_map(|change| &change.now)
                    .map(|now| now.value.len())
                    .sum::<usize>();
                all.changes.append(&mut changes);
                all.revision = all.revision.max(revision);
                if bytes >= HISTORY_BATCH_BYTES || all.changes.is_empty() {
                    break;
                }
                item = tokio::time::timeout_at(deadline, feed.next()).await.ok().flatten();
            }
            let (now, revision) = (clock::wall_ms(), all.revision.0.max(from));
            let is_upkeep = now.abs_diff(last_upkeep.0) >= HISTORY_UPKEEP_MS;
            if is_upkeep {
                let (_, since) = std::mem::replace(&mut last_upkeep, (now, clock::now()));
                self.upkeep(history, now, since.elapsed().as_millis() as u64).await?;
            }
            // An idle cluster renews Leases all the time: that alone writes nothing.
            if is_upkeep || !all.changes.is_empty() {
                check_space(&self.reader.directory)?;
                let (history, end) = (history.clone(), Position { time: now, revision });
                tasks::blocking(move || write(&history, &all.changes, end)).await??;
            }
            self.advance(revision);
        }
    }

    /// Expires records by the trusted time.
    async fn upkeep(&self, history: &Arc<History>, now: u64, elapsed: u64) -> Result<(), Failure> {
        let history = history.clone();
        let expiring = tasks::blocking(move || {
            let trusted = history.check_clock(now, elapsed)?;
            history.expire(trusted).map(|()| trusted)
        });
        let trusted = expiring.await??;
        self.reader.trash.get().inspect(|trash| trash.set_time(trusted));
        Ok(())
    }

    fn advance(&self, revision: i64) {
        RECORDING.iter().for_each(|gauge| gauge.set(1));
        self.reader.progress.send_modify(|progress| {
            progress.revision = revision;
            if progress.stopped.take().is_some() {
                tracing::info!("the history records again");
            }
        });
    }
}

/// Waits for `next`, and meanwhile flushes unlogged writes when that is `due`.
async fn settling<T>(
    history: &Arc<History>,
    due: &mut Option<Instant>,
    next: impl Future<Output = T>,
) -> Result<T, Failure> {
    let mut next = pin!(next);
    if history.is_unsettled() {
        let at = *due.get_or_insert_with(|| clock::now() + HISTORY_SETTLE_PERIOD);
        if at > clock::now()
            && let Ok(item) = tokio::time::timeout_at(at, &mut next).await
        {
            return Ok(item);
        }
        *due = None;
        let history = history.clone();
        tasks::blocking(move || history.settle()).await??;
    }
    Ok(next.await)
}

fn write(
    history: &History,
    changes: &[KeyEvent],
    end: Position,
) -> Result<(), kijabi_history::Error> {
    let mut batch = history.batch();
    let (mut parts, mut ids) = (changes.chunks(HISTORY_READ_AHEAD_MAX), VecDeque::new());
    // Reused for each note, so that its strings are allocated once.
    let mut noted = Author::default();
    for together in changes.chunk_by(|one, other| one.revision == other.revision) {
        let note = together.iter().find(|change| change.key == AUTHOR_KEY);
        noted.clear();
        let is_noted =
            note.and_then(|note| noted.merge(&note.now.as_ref()?.value[..]).ok()).is_some();
        let asked_at = std::mem::take(&mut noted.time);
        // A clock that is far ahead must not advance the namespace's time.
        let latest = end.time + HISTORY_CLOCK_SKEW_MS;
        let time = if is_noted { asked_at.min(latest) } else { end.time };
        for change in together {
            if ids.is_empty() {
                let part = parts.next().unwrap_or_default();
                let of_objects =
                    part.iter().map(|it| Some(&it.key).filter(|key| *key != AUTHOR_KEY));
                ids.extend(of_objects.map(|key| id_of(key?)));
                // Removals count nothing against the bytes of a batch, but their states may be large.
                let written = ids.iter().zip(part).filter(|(_, change)| change.now.is_some());
                batch.read_ahead(written.flat_map(|(id, _)| id))?;
            }
            let id = ids.pop_front().flatten();
            let at = Position { time, revision: change.revision.0 };
            record(&mut batch, change, id, at, is_noted.then_some(&noted))?;
        }
    }
    batch.advance(end, end.time, None);
    batch.commit()?;
    history.trim()?;
    let bytes = history.summary(end.time).map_or(0, |summary| summary.bytes);
    BYTES.iter().for_each(|gauge| gauge.set(bytes as i64));
    MEMORY.iter().for_each(|gauge| gauge.set(history.memory_bytes() as i64));
    Ok(())
}

fn record(
    batch: &mut Batch<'_>,
    KeyEvent { key, now, .. }: &KeyEvent,
    id: Option<ObjectId>,
    mut at: Position,
    author: Option<&Author>,
) -> Result<(), kijabi_history::Error> {
    let value = now.as_ref().map(|now| &now.value[..]);
    if let Some(id) = value.and_then(|value| erased(key, value)) {
        return batch.erase(&Change { id, at, author, ..Change::default() });
    }
    let Some(id) = id else { return Ok(()) };
    // The store gives no time for an expiry; this one is the same at every server.
    if id.resource == "events"
        && value.is_none()
        && author.is_none()
        && let Some(written) = batch.latest(&id)?
    {
        at.time = at.time.min(written.time + EVENT_TTL_SECONDS as u64 * 1_000);
    }
    let object = value.map(|value| kept(&id, value));
    batch.record(&Change { id, at, author, object, missing_since: 0 })
}

/// The object to erase, if `key` is an erasure marker.
pub(super) fn erased(key: &[u8], value: &[u8]) -> Option<ObjectId> {
    key.strip_prefix(b"/registry/")?.strip_prefix(ERASED.as_bytes())?;
    id_of(value)
}

/// The history leaves the rest of a disk to the store.
fn check_space(directory: &Path) -> Result<(), Failure> {
    let disk =
        rustix::fs::statvfs(directory).map_err(|errno| kijabi_history::Error::Io(errno.into()))?;
    let (free, size) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
    if free < HISTORY_FREE_BYTES_MIN.min(size / 4) {
        Err(Failure::DiskFull(free >> 20))
    } else {
        Ok(())
    }
}
