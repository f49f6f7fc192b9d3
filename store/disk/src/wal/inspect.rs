//! Looking at the Raft log before it is opened, so that a log which is refused stays as it was.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::mark::{Mark, Position};
use super::recover::{self, Replayed};
use super::{LogId, Wal, WalError, WalOptions, segment};
use crate::vfs::Vfs;

/// A log that was read and verified. None of its files has been changed.
pub struct Inspection {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    options: WalOptions,
    replayed: Replayed,
}

impl Inspection {
    /// Reads the log in `dir`. One that does not exist is empty.
    pub fn of(vfs: Arc<dyn Vfs>, dir: &Path, options: WalOptions) -> Result<Self, WalError> {
        let replayed = recover::replay(&*vfs, dir, &options)?;
        Ok(Self { vfs, dir: dir.to_owned(), options, replayed })
    }

    /// The last saved vote.
    pub fn vote(&self) -> Option<&Bytes> {
        self.replayed.memory.hard.vote.as_ref()
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.replayed.memory.hard.purged
    }

    /// The last entry, or the purged one if there is none.
    pub fn last(&self) -> Option<LogId> {
        self.replayed.memory.last()
    }

    /// An error if the log ends before the sync that the file `mark` names; `false` if that file
    /// says nothing.
    pub fn check_end(&self, mark: &Path) -> Result<bool, WalError> {
        let synced = Mark::read(&*self.vfs, mark).map_err(|error| WalError::io(mark, error))?;
        let Some(synced) = synced else { return Ok(false) };
        let end = self.replayed.end();
        if end >= synced {
            return Ok(true);
        }
        let offset = if end.sequence == synced.sequence { end.offset } else { 0 };
        let what = format!("it is missing or cut short: {} bytes were synced", synced.offset);
        Err(WalError::corrupt(self.dir.join(segment::file_name(synced.sequence)), offset, what))
    }

    /// Repairs what a crash may leave, and opens the log. Each sync is noted in the file `mark`.
    pub fn open(self, mark: Option<&Path>) -> Result<Wal, WalError> {
        let Self { vfs, dir, options, replayed } = self;
        let recovered = recover::recover(&*vfs, &dir, &options, replayed)?;
        let sequence = recovered.segments.last().map_or(0, |(segment, _)| segment.sequence);
        let end = Position { sequence, offset: recovered.offset };
        let create = |path| Mark::create(&*vfs, path, end).map_err(|e| WalError::io(path, e));
        let mark = mark.map(create).transpose()?;
        Wal::start(vfs, &dir, options, recovered, mark)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DIR, append, entry, open, options, vote};
    use super::*;
    use crate::vfs::sim::{Op, SimVfs};

    fn inspect(vfs: &SimVfs) -> Result<Inspection, WalError> {
        Inspection::of(Arc::new(vfs.clone()), Path::new(DIR), options())
    }

    #[test]
    fn any_cut_that_loses_a_vote_or_an_entry_is_noticed_and_changes_nothing() {
        let (vfs, mark) = (SimVfs::default(), Path::new("/synced"));
        let wal = inspect(&vfs).unwrap().open(Some(mark)).unwrap();
        append(&wal, vec![entry(1, 0, "a")]).unwrap();
        vote(&wal, "last").unwrap();
        wal.close();
        assert!(inspect(&vfs).unwrap().check_end(mark).unwrap());
        for length in 0..1024 {
            let mut image = vfs.image();
            image.get_mut(&Path::new(DIR).join(segment::file_name(1))).unwrap().truncate(length);
            let cut = SimVfs::from_image(image.clone());
            let log = inspect(&cut).unwrap();
            assert!(log.vote().is_some() || log.check_end(mark).is_err(), "{length}");
            assert_eq!(cut.image(), image);
        }
    }

    #[test]
    fn a_batch_whose_sync_failed_is_written_again_before_it_counts() {
        let vfs = SimVfs::default();
        let wal = open(&vfs).unwrap();
        vfs.fail_after(1);
        append(&wal, vec![entry(1, 0, "cached")]).unwrap_err();
        let restarted = SimVfs::from_image(vfs.image());
        assert!(open(&restarted).unwrap().last().is_some());
        let has_it = |bytes: &[u8]| bytes.windows(6).any(|part| part == b"cached");
        assert!(restarted.ops().iter().any(|op| matches!(op, Op::Write(.., it) if has_it(it))));
    }
}
