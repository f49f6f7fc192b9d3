//! The file `member/repair`, which exists while a repair is under way, and the copies that repairs
//! set aside. Each step can be repeated after a crash.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kijabi_disk::reach::Reach;
use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::{small, space, wal};

use super::{Files, FilesError};
use crate::replication::types::{LogId, Vote, decode, from_disk_id};

/// With a number, the name of a copy.
pub(crate) const ASIDE: &str = "member.damaged.";
/// Copies that stay after a repair.
const COPIES_MAX: usize = 2;
/// A larger copy stays only until the next repair begins.
const OLD_COPY_BYTES_MAX: u64 = 256 << 20;

/// Upper bounds of what a member may have promised before its data was set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Floor {
    /// It votes only in later terms, and follows no leader of an earlier one.
    pub(crate) term: u64,
    /// The term and index of an entry. It helps elect nobody whose log ends before it.
    pub(crate) last: (u64, u64),
}

impl Floor {
    /// Of a log with this vote and this last entry.
    pub(crate) fn of(vote: Option<&bytes::Bytes>, last: Option<wal::LogId>) -> Option<Self> {
        let (vote, last) = (decode::<Vote>(vote?).ok()?, last?);
        Some(Self { term: vote.leader_id.term, last: (last.term, last.index) })
    }

    pub(crate) fn last(self) -> LogId {
        from_disk_id(wal::LogId { term: self.last.0, index: self.last.1 })
    }
}

/// How far a repair is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(tag = "step", rename_all = "kebab-case")]
pub(crate) enum Record {
    /// The member has run before, and all its data is gone.
    Wiped,
    /// Its files are being moved into the copy of this number.
    Moving { floor: Floor, copy: u64 },
    /// It has begun anew, and gets its data from the leader.
    CatchingUp { floor: Floor },
}

impl Files {
    fn record_path(&self) -> PathBuf {
        self.member.join("repair")
    }

    pub(crate) fn record(&self) -> Result<Option<Record>, FilesError> {
        let bytes = small::load(&self.record_path()).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => FilesError::corrupt(error.to_string()),
            _ => error.into(),
        })?;
        Ok(bytes
            .map(|bytes| serde_json::from_slice(&bytes))
            .transpose()
            .map_err(io::Error::from)?)
    }

    pub(crate) fn save_record(&self, record: Record) -> io::Result<()> {
        small::save(&self.record_path(), &serde_json::to_vec(&record)?)
    }

    /// An error while a repair is under way, for those who would take a part of the data for all.
    pub(crate) fn check_complete(&self) -> io::Result<()> {
        if !self.record_path().exists() {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the member in {} is being repaired, and has only a part of its data: use another member or a backup",
            self.data.display()
        )))
    }

    /// Decides to set the data aside; [`Files::resume_repair`] does it.
    pub(crate) fn begin_repair(&self, floor: Floor) -> io::Result<()> {
        let copies = self.copies()?;
        let copy = copies.last().map_or(1, |last| last.saturating_add(1));
        // After a repair that failed, only the partial copies of further attempts may go.
        let is_repeated = self.record_path().exists();
        for (position, old) in copies.into_iter().enumerate() {
            let is_large =
                || space::used(&self.copy(old).0).is_ok_and(|it| it > OLD_COPY_BYTES_MAX);
            let is_surplus = if is_repeated { position > COPIES_MAX } else { is_large() };
            if is_surplus {
                self.remove_copy(old)?;
            }
        }
        self.save_record(Record::Moving { floor, copy })
    }

    pub(super) fn check_not_wiped(&self) -> Result<(), FilesError> {
        if self.record()? != Some(Record::Wiped) {
            return Ok(());
        }
        let data = self.data.display();
        Err(FilesError::corrupt(format!("{data} is empty, but this member may have run before")))
    }

    /// What the member must respect, if a repair is under way.
    pub(crate) fn resume_repair(&self) -> Result<Option<Floor>, FilesError> {
        self.check_not_wiped()?;
        match self.record()? {
            None | Some(Record::Wiped) => Ok(None),
            Some(Record::Moving { floor, copy }) => {
                self.set_aside(copy)?;
                self.save_record(Record::CatchingUp { floor })?;
                Ok(Some(floor))
            }
            Some(Record::CatchingUp { floor }) => Ok(Some(floor)),
        }
    }

    /// The member has all its data again, durably.
    pub(crate) fn end_repair(&self) -> io::Result<()> {
        fs::remove_file(self.record_path())?;
        RealVfs.sync_dir(&self.member)?;
        self.copies()?.into_iter().rev().skip(COPIES_MAX).try_for_each(|old| self.remove_copy(old))
    }

    fn remove_copy(&self, number: u64) -> io::Result<()> {
        let (copy, log) = self.copy(number);
        [log, copy].iter().filter(|dir| dir.exists()).try_for_each(fs::remove_dir_all)
    }

    /// The numbers of the copies, ascending.
    pub(crate) fn copies(&self) -> io::Result<Vec<u64>> {
        let number = |name: &String| name.strip_prefix(ASIDE)?.parse().ok();
        let mut numbers: Vec<u64> = RealVfs.list(&self.data)?.iter().filter_map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// The directories of a copy and of its log, which may be on a disk of its own.
    fn copy(&self, number: u64) -> (PathBuf, PathBuf) {
        let name = format!("{ASIDE}{number}");
        let copy = self.data.join(&name);
        let log = if self.is_log_apart() { self.wal.join(name) } else { copy.join("wal") };
        (copy, log)
    }

    fn set_aside(&self, number: u64) -> io::Result<()> {
        RealVfs.create_dir(&self.wal)?;
        let (copy, log) = self.copy(number);
        let segments = RealVfs.list(&self.wal)?.into_iter().filter(|name| wal::is_file_name(name));
        move_into(&log, segments.map(|name| self.wal.join(name)))?;
        RealVfs.sync_dir(&self.wal)?;
        move_into(&copy, [self.state(), self.mark()].into_iter())?;
        Reach::in_directory(&self.member).forget()?;
        if copy.exists() {
            // With it, the copy can take the place of `member` in another data directory.
            fs::copy(self.member.join("identity"), copy.join("identity"))?;
            tracing::warn!(copy = %copy.display(), "set the damaged data aside");
        }
        RealVfs.sync_dir(&self.member)
    }
}

/// Moves those of `paths` that exist.
fn move_into(dir: &Path, paths: impl Iterator<Item = PathBuf>) -> io::Result<()> {
    for path in paths.filter(|path| path.exists()) {
        RealVfs.create_dir(dir)?;
        fs::rename(&path, dir.join(path.file_name().unwrap_or_default()))?;
    }
    if dir.exists() { RealVfs.sync_dir(dir) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_copy_goes_at_the_next_repair_unless_its_own_has_not_ended() {
        let (directory, floor) = (tempfile::tempdir().unwrap(), Floor { term: 1, last: (1, 1) });
        let files = Files::new(directory.path(), None);
        let repair = |state_bytes| {
            fs::create_dir_all(files.state()).unwrap();
            fs::write(files.member.join("identity"), "").unwrap();
            fs::File::create(files.state().join("table")).unwrap().set_len(state_bytes).unwrap();
            files.begin_repair(floor).unwrap();
            files.resume_repair().unwrap();
            files.copies().unwrap()
        };
        assert_eq!(repair(OLD_COPY_BYTES_MAX + 1), [1]);
        assert_eq!(repair(1), [1, 2]);
        files.end_repair().unwrap();
        assert_eq!(repair(1), [2, 3]);
    }
}
