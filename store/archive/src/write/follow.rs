//! Follows the source on one connection: collects events and marks, and writes a segment in each
//! interval, or sooner if it is full.
//!
//! A segment without events is written too. It dates the moments of an idle store, and tells other
//! archivers that this one lives.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_store_client::{self as source, Connection, Follower, Head};
use tokio::sync::mpsc;
use tokio::time::Interval;

use super::draft::Draft;
use super::metrics::Task;
use super::resume::{self, Break};
use super::{Archiver, Written};
use crate::format::{HEAD_BYTES, Mark, Segment, has_auth};
use crate::snapshot;

/// How often the source's revision is read, which is how exact a time is.
const MARK_INTERVAL: Duration = Duration::from_millis(250);
/// How often its users are checked, unless it has auth and tells their revision: then with each mark.
/// In etcd, that takes an entry of the log.
const AUTH_INTERVAL: Duration = Duration::from_secs(1);
/// Readings that wait while a segment is written.
const READINGS_MAX: usize = 4_096;
/// How long a stopping archiver waits for a segment of the source's last revisions.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) enum End {
    Stopped,
    /// Another archiver has written the segment.
    Taken,
    Broken(Break),
}

struct Reading {
    head: Head,
    answered_ms: u64,
    compacted: i64,
    /// It was read after the head, if at all.
    auth: Option<u64>,
}

struct Session<'a> {
    archiver: &'a Archiver,
    link: &'a Connection,
    draft: &'a mut Draft,
    revisions: Follower,
    readings: mpsc::Receiver<Result<Reading, source::Error>>,
    bytes: u64,
    /// The source's revision when the archiver was told to stop.
    last: Option<i64>,
    /// When the draft's `auth` was read at the latest.
    auth_ms: u64,
}

pub(super) async fn run(
    archiver: &Archiver,
    link: &Connection,
    draft: &mut Draft,
    revisions: Follower,
    stop: &Shutdown,
) -> anyhow::Result<End> {
    let (sender, readings) = mpsc::channel(READINGS_MAX);
    let compacted = draft.header.compacted;
    let mut session =
        Session { archiver, link, draft, revisions, readings, bytes: 0, last: None, auth_ms: 0 };
    let reading = async {
        let Err(error) = keep_reading(link, compacted, archiver.interval(), &sender).await;
        let _ = sender.send(Err(error)).await;
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        ended = session.run(stop) => ended,
        never = reading => match never {},
        error = archiver.source.keep_learning(link) => Err(error.into()),
    }
}

async fn keep_reading(
    link: &Connection,
    mut compacted: i64,
    interval: Duration,
    readings: &mpsc::Sender<Result<Reading, source::Error>>,
) -> Result<Infallible, source::Error> {
    let (mut ticks, mut due) = (clock::every(MARK_INTERVAL.min(interval)), clock::now());
    let mut auth_due = clock::now();
    loop {
        ticks.tick().await;
        if due <= clock::now() {
            due = clock::now() + interval;
            compacted = link.compacted_above(compacted).await?.unwrap_or(compacted);
        }
        let head = link.head().await?;
        let answered_ms = clock::wall_ms() + 1;
        let auth = if auth_due <= clock::now() { Some(snapshot::auth(link).await?) } else { None };
        if auth.is_some_and(|it| !has_auth(it)) {
            auth_due = clock::now() + AUTH_INTERVAL;
        }
        let _ = readings.try_send(Ok(Reading { head, answered_ms, compacted, auth }));
    }
}

impl Session<'_> {
    async fn run(&mut self, stop: &Shutdown) -> anyhow::Result<End> {
        let mut ticks = clock::every(self.archiver.interval());
        loop {
            let ended = self.collect(&mut ticks, stop).await.transpose();
            // What has come from a source that has failed may exist nowhere else.
            if (ended.is_none() || self.draft.has_news()) && !self.write().await? {
                return Ok(End::Taken);
            }
            if let Some(ended) = ended {
                return ended;
            }
        }
    }

    /// Returns `None` when a segment is due.
    async fn collect(
        &mut self,
        ticks: &mut Interval,
        stop: &Shutdown,
    ) -> anyhow::Result<Option<End>> {
        while !self.draft.is_full() {
            tokio::select! {
                batch = self.revisions.next() => match batch {
                    Ok(batch) => self.draft.push(batch),
                    Err(why @ source::Error::Restored(_)) => {
                        return Ok(Some(End::Broken(Break::Restored(why.to_string()))));
                    }
                    Err(error) => return Err(error.into()),
                },
                Some(reading) = self.readings.recv() => {
                    let auth = self.draft.header.auth;
                    if let Some(found) = self.note(reading?)? {
                        return Ok(Some(End::Broken(found)));
                    }
                    // A change of users needs a snapshot, which waits for this segment.
                    if self.draft.header.auth != auth {
                        break;
                    }
                    self.ask_leases().await?;
                }
                _ = ticks.tick() => break,
                () = self.archiver.wants_segment.notified() => break,
                () = stop.wait() => {
                    let drained = tokio::time::timeout(DRAIN_TIMEOUT, self.drain()).await;
                    return drained.context("the source has not sent its last revisions")?;
                }
            }
        }
        self.complete().await.map(|()| None)
    }

    fn note(&mut self, reading: Reading) -> anyhow::Result<Option<Break>> {
        let Reading { head, answered_ms, compacted, auth } = reading;
        let header = &mut self.draft.header;
        // A balancer may have turned to a successor. The next connection finds out.
        ensure!(head.cluster_id == header.cluster_id, "the source has another cluster id");
        if let Some(found) = resume::contradiction(header, &Head { raft_index: None, ..head }) {
            return Ok(Some(found));
        }
        // The same holds for a promoted standby.
        ensure!(
            head.raft_index.is_none_or(|it| it >= header.raft_index),
            "the source has another Raft log"
        );
        header.auth = auth.filter(|_| head.time_ms > self.auth_ms).unwrap_or(header.auth);
        header.raft_index = head.raft_index.unwrap_or(header.raft_index);
        header.compacted = compacted;
        self.draft.mark(Mark { asked_ms: head.time_ms, answered_ms, revision: head.revision });
        Ok(None)
    }

    /// Returns `None` if a full segment has not reached the last revision.
    async fn drain(&mut self) -> anyhow::Result<Option<End>> {
        let (head, compacted) = (self.link.head().await?, self.draft.header.compacted);
        let reading = Reading { head, answered_ms: clock::wall_ms() + 1, compacted, auth: None };
        if let Some(Break::Gap(why) | Break::Restored(why)) = self.note(reading)? {
            bail!(why);
        }
        let last = *self.last.get_or_insert(head.revision);
        while self.draft.header.revision < last && !self.draft.is_full() {
            self.draft.push(self.revisions.next().await?);
        }
        self.complete().await?;
        Ok((self.draft.header.revision >= last).then_some(End::Stopped))
    }

    /// Asks for what the events do not tell. Users are read last, so no event is newer than they.
    async fn complete(&mut self) -> anyhow::Result<()> {
        self.ask_leases().await?;
        self.draft.header.auth = snapshot::auth(self.link).await?;
        self.auth_ms = clock::wall_ms();
        self.draft.header.is_complete = true;
        Ok(())
    }

    /// A lease that is gone already stays unknown.
    async fn ask_leases(&mut self) -> anyhow::Result<()> {
        let leases = self.link.granted(self.draft.header.open_leases.clone()).await?;
        self.draft.answer(leases);
        Ok(())
    }

    /// Returns false if another archiver has taken this segment's place, or the last one's.
    async fn write(&mut self) -> anyhow::Result<bool> {
        self.attach().await?;
        let (archiver, header) = (self.archiver, &mut self.draft.header);
        archiver.horizon.lock().apply(header);
        header.stamp(clock::wall_ms() + 1, archiver.interval().as_millis() as u64);
        header.writer = archiver.identity;
        header.users = *archiver.users.lock();
        header.voters = Some(archiver.source.voters()).filter(|it| !it.endpoints.is_empty());
        header.keep_ms = archiver.options.keep.map_or(header.keep_ms, |it| it.as_millis() as u64);
        let (folder, sequence, file) = (&archiver.folder, header.sequence, self.draft.encode());
        let head_of = async |sequence| folder.read(&Segment::name(sequence), HEAD_BYTES).await;
        if let Some(previous) = &self.draft.previous {
            let gone = || {
                anyhow!("{} has disappeared", folder.location().join(&Segment::name(sequence - 1)))
            };
            if head_of(sequence - 1).await?.ok_or_else(gone)? != *previous {
                return Ok(false);
            }
        }
        // A request that was repeated finds its own file.
        if !folder.create(&Segment::name(sequence), file.clone()).await?
            && head_of(sequence).await?.as_deref() != Some(&file[..HEAD_BYTES])
        {
            return Ok(false);
        }
        // If the directory was emptied meanwhile, this segment alone would pass for an archive.
        if self.draft.previous.is_some()
            && archiver.files.is_directory()
            && !folder.has(&Segment::name(sequence - 1)).await?
        {
            folder.remove(&Segment::name(sequence)).await?;
            bail!("{} has disappeared", folder.location().join(&Segment::name(sequence - 1)));
        }
        archiver.files.note_segment(sequence, file.len());
        self.bytes += file.len() as u64;
        let header = Arc::new(self.draft.header.clone());
        archiver.metrics.succeed(&header);
        *archiver.written.lock() =
            Some(Written { header, link: self.link.clone(), bytes: self.bytes });
        archiver.has_written.notify_one();
        self.draft.advance(&file);
        Ok(true)
    }

    /// It is read after the segment's events, so it has what they need.
    async fn attach(&mut self) -> anyhow::Result<()> {
        let Some(attach) = self.archiver.options.attach.clone() else { return Ok(()) };
        let read = tasks::blocking(move || attach()).await.context("the attachment")?;
        self.archiver.metrics.report(Task::Attachment, read.as_ref().err());
        self.draft.attach(read.ok().map(Bytes::from));
        Ok(())
    }
}
