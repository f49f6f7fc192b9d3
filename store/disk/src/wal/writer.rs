//! Writing the Raft log: on a thread of its own, or on the caller's while the disk is quick.
//!
//! Owns: group commit, rotation, removal of purged segments. Must not know: what entries hold. A
//! newcomer's trap: there is no timer. While one sync runs, requests collect; the next batch is
//! whatever has collected, so an idle log answers at once and a busy one syncs in large batches.

use std::sync::Arc;

use kijabi_base::check;

use super::Callback;
use super::error::WalError;
use super::frame::{self, Record};
use super::mark::{Mark, Position};
use super::memory::Place;
use super::queue::Shared;
use super::segment::{self, HardState, Segment};

/// Room that was reserved and never written costs a sync more than room that was: the file system
/// has to note that it holds something now, and other files' syncs wait for that, too. So a small
/// batch that comes to such room fills it with zeros up to the next multiple of this.
const ZEROED_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 256 << 10 };
/// A batch of more bytes does not: it would soon be there again.
const ZEROED_FOR_BYTES_MAX: usize = if cfg!(test) { 512 } else { 16 << 10 };

/// One request to the writer, in the order of the log (WAL-2).
#[derive(Default)]
pub(crate) struct Job {
    /// Counts the jobs in the order in which they were issued, from 1.
    pub(crate) number: u64,
    pub(crate) records: Vec<Record>,
    /// The stamps of the entries among the records, in their order.
    pub(crate) stamps: Vec<u64>,
    pub(crate) bytes: usize,
    /// Its batch goes into a new segment.
    pub(crate) rotates: bool,
    pub(crate) durable: Option<Callback>,
}

pub(crate) struct Writer {
    shared: Arc<Shared>,
    /// Oldest first, each with the greatest index it has ever held.
    segments: Vec<(Arc<Segment>, Option<u64>)>,
    offset: u64,
    /// Where the room begins that was never written.
    reserved: u64,
    /// Everything before this offset is durable. Frames say so: see `frame.rs`.
    durable: u64,
    /// What the written records amount to; the memory may be ahead of it.
    written: HardState,
    buffer: Vec<u8>,
    /// The number of the last job that was written, and of the last one that a sync has covered.
    last_written: u64,
    last_synced: u64,
    mark: Option<Mark>,
}

/// Ends the log if whoever writes panics.
struct Panics<'a>(&'a Shared);

impl Drop for Panics<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = WalError::Failed("the raft log's writer panicked".into());
            self.0.fail(&error, Vec::new());
        }
    }
}

// === impl Writer ===

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        segments: Vec<(Arc<Segment>, Option<u64>)>,
        offset: u64,
        written: HardState,
        mark: Option<Mark>,
    ) -> Self {
        let (reserved, durable) = (offset, offset);
        Self {
            shared,
            segments,
            offset,
            reserved,
            durable,
            written,
            buffer: Vec::new(),
            last_written: 0,
            last_synced: 0,
            mark,
        }
    }

    /// Writes a batch and answers those who wait for it. A write that fails ends the log.
    pub(crate) fn turn(&mut self, mut jobs: Vec<Job>) {
        let shared = Arc::clone(&self.shared);
        let _ends = Panics(&shared);
        if let Err(error) = self.write_batch(&mut jobs) {
            tracing::error!(%error, "the raft log cannot be written; the member must stop");
            // After a failed sync nobody knows what is on disk, and a second sync may lie
            // about it: never try again.
            self.shared.fail(&error, jobs);
            return;
        }
        self.acknowledge(jobs);
        if let Err(error) = self.after_batch() {
            tracing::error!(%error, "the raft log cannot be written; the member must stop");
            self.shared.fail(&error, Vec::new());
        }
    }

    /// Answers those who wait: only after the sync (WAL-1).
    fn acknowledge(&self, jobs: Vec<Job>) {
        for job in jobs {
            let (number, synced) = (job.number, self.last_synced);
            check!(Wal1, number <= synced, "write {number} is acknowledged, {synced} is durable");
            if let Some(durable) = job.durable {
                durable(Ok(()));
            }
        }
    }

    fn write_batch(&mut self, jobs: &mut [Job]) -> Result<(), WalError> {
        let bytes: usize = jobs.iter().map(|job| job.bytes).sum();
        let is_full = self.offset + bytes as u64 > self.shared.options.segment_bytes
            && self.offset > segment::FIRST_WRITE_BYTES as u64;
        if is_full || jobs.iter().any(|job| job.rotates) {
            self.rotate(is_full)?;
        }
        let (segment, greatest) = self.segments.last_mut().expect("there is always one");
        let segment = Arc::clone(segment);
        let start = self.offset as u32;
        let mut places = Vec::new();
        self.buffer.clear();
        for job in jobs.iter_mut() {
            let (number, before) = (job.number, self.last_written);
            check!(Wal2, number == before + 1, "write {number} follows write {before}");
            self.last_written = number;
            let mut stamps = job.stamps.iter();
            for record in std::mem::take(&mut job.records) {
                let offset = start + self.buffer.len() as u32;
                frame::encode(&mut self.buffer, segment.salt, self.durable as u32, &record);
                match record {
                    Record::Entry(entry) => {
                        let stamp = *stamps.next().expect("one stamp for each entry");
                        let data_bytes = entry.data.len() as u32;
                        let segment = Arc::clone(&segment);
                        *greatest = (*greatest).max(Some(entry.id.index));
                        places.push((entry.id.index, stamp, Place { segment, offset, data_bytes }));
                    }
                    Record::Vote(vote) => self.written.vote = Some(vote),
                    Record::Purge(id) => self.written.purged = Some(id),
                    Record::Commit(id) => self.written.committed = Some(id),
                    _ => {}
                }
            }
        }
        self.write_ahead(&segment)?;
        self.sync(&segment)?;
        self.shared.placed(places);
        Ok(())
    }

    fn write(&mut self, segment: &Segment) -> Result<(), WalError> {
        let end = self.offset + self.buffer.len() as u64;
        self.write_to(segment, end)
    }

    /// Writes what is to be synced, and zeros where that makes later syncs cheaper.
    fn write_ahead(&mut self, segment: &Segment) -> Result<(), WalError> {
        let end = self.offset + self.buffer.len() as u64;
        if end > self.reserved && self.buffer.len() <= ZEROED_FOR_BYTES_MAX {
            let zeroed = end.next_multiple_of(ZEROED_BYTES).min(self.shared.options.segment_bytes);
            self.buffer.resize((zeroed.max(end) - self.offset) as usize, 0);
        }
        self.write_to(segment, end)
    }

    /// Writes the buffer; what follows goes to `end`.
    fn write_to(&mut self, segment: &Segment, end: u64) -> Result<(), WalError> {
        segment
            .file
            .write_at(self.offset, &self.buffer)
            .map_err(|error| WalError::io(&segment.path, error))?;
        self.reserved = self.reserved.max(self.offset + self.buffer.len() as u64);
        self.offset = end;
        Ok(())
    }

    fn sync(&mut self, segment: &Segment) -> Result<(), WalError> {
        let started = kijabi_base::clock::now();
        segment.file.sync_data().map_err(|error| WalError::io(&segment.path, error))?;
        (self.durable, self.last_synced) = (self.offset, self.last_written);
        let took = started.elapsed();
        let end = Position { sequence: segment.sequence, offset: self.durable };
        if let Some(Err(error)) = self.mark.as_ref().map(|mark| mark.write(end)) {
            tracing::debug!(%error, "the end of the log was not marked");
        }
        self.shared.synced(took);
        (self.shared.options.on_sync)(self.buffer.len(), took);
        Ok(())
    }

    /// Seals the segment and begins the next one. Everything in the old one is durable already.
    fn rotate(&mut self, is_full: bool) -> Result<(), WalError> {
        let old = self.current();
        self.buffer.clear();
        frame::encode(&mut self.buffer, old.salt, self.durable as u32, &Record::Seal);
        self.write(&old)?;
        self.sync(&old)?;
        let Shared { vfs, dir, options, .. } = &*self.shared;
        let create = if is_full { segment::create } else { segment::create_for_purge };
        let (segment, offset) =
            create(&**vfs, dir, old.sequence + 1, &self.written, options.segment_bytes)?;
        self.segments.push((Arc::new(segment), None));
        (self.offset, self.reserved, self.durable) = (offset, offset, offset);
        Ok(())
    }

    fn after_batch(&mut self) -> Result<(), WalError> {
        self.remove_purged();
        if self.shared.is_idle() {
            // Not synced: it only has to survive what leaves the disk's content intact, and then
            // it tells a flipped bit in the last batch from a torn write.
            let segment = self.current();
            self.buffer.clear();
            frame::encode(&mut self.buffer, segment.salt, self.durable as u32, &Record::Synced);
            self.write(&segment)?;
        }
        Ok(())
    }

    fn current(&self) -> Arc<Segment> {
        Arc::clone(&self.segments.last().expect("there is always one").0)
    }

    /// The segments that a purge up to `discarded` leaves; the last with its durable length.
    pub(super) fn durable_segments(
        &self,
        discarded: Option<u64>,
    ) -> Vec<(Arc<Segment>, Option<u64>)> {
        let sealed =
            &self.segments[discarded.map_or(0, |it| self.removable(it))..self.segments.len() - 1];
        let sealed = sealed.iter().map(|(segment, _)| (Arc::clone(segment), None));
        sealed.chain([(self.current(), Some(self.durable))]).collect()
    }

    /// How many of the oldest segments hold nothing after `purged`. The last one is written to.
    fn removable(&self, purged: u64) -> usize {
        let sealed = self.segments[..self.segments.len() - 1].iter();
        sealed.take_while(|(_, greatest)| greatest.is_none_or(|index| index <= purged)).count()
    }

    /// Removes segments whose entries are all purged, oldest first. The purge itself is durable.
    fn remove_purged(&mut self) {
        let removable = self.written.purged.map_or(0, |purged| self.removable(purged.index));
        for (segment, _) in self.segments.drain(..removable) {
            if let Err(error) = self.shared.vfs.remove(&segment.path) {
                tracing::warn!(path = %segment.path.display(), %error, "cannot remove a segment");
            }
        }
        if removable > 0
            && let Err(error) = self.shared.vfs.sync_dir(&self.shared.dir)
        {
            tracing::warn!(%error, "cannot sync the raft log's directory");
        }
    }
}

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use std::path::Path;

    use super::super::{WalOptions, recover};
    use super::*;
    use crate::vfs::sim::{Image, SimVfs};

    fn writer() -> Writer {
        let vfs = Arc::new(SimVfs::from_image(Image::new()));
        let (dir, options) =
            (Path::new("/wal"), WalOptions { segment_bytes: 4096, ..WalOptions::default() });
        let replayed = recover::replay(&*vfs, dir, &options).unwrap();
        let recover::Recovered { memory, segments, offset } =
            recover::recover(&*vfs, dir, &options, replayed).unwrap();
        let written = memory.hard.clone();
        Writer::new(
            Arc::new(Shared::new(vfs, dir, options, memory)),
            segments,
            offset,
            written,
            None,
        )
    }

    fn job(number: u64) -> Vec<Job> {
        vec![Job { number, ..Job::of(Record::Truncate { from: 0 }, None) }]
    }

    #[test]
    #[should_panic(expected = "Wal1 violated: write 2 is acknowledged, 1 is durable")]
    fn an_answer_before_the_sync_is_noticed() {
        let mut writer = writer();
        writer.turn(job(1));
        writer.acknowledge(job(2));
    }

    #[test]
    #[should_panic(expected = "Wal2 violated: write 3 follows write 1")]
    fn a_write_out_of_order_is_noticed() {
        let mut writer = writer();
        writer.turn(job(1));
        writer.turn(job(3));
    }
}
