//! The data of deleted local volumes, in `.trash` beside the others. All calls block.
//!
//! An entry is named `EXPIRY-BYTES-VOLUME`. Entries come and go by renaming, so one that is being
//! removed cannot be taken back in part.

use std::io;
use std::path::{Path, PathBuf};

use kijabi_files::remove_tree;
use parking_lot::Mutex;

/// The name of the entry that is being removed.
const REMOVING: &str = "removing";
/// The part of its disk that the trash may take, beyond its newest entry.
const DISK_SHARE: u64 = 4;

static REMOVAL: Mutex<()> = Mutex::new(());

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    /// In milliseconds since 1970.
    pub(super) expires: i64,
    bytes: u64,
    pub(super) volume: String,
    path: PathBuf,
}

#[derive(Clone, Debug)]
pub(crate) struct Trash(PathBuf);

impl Trash {
    pub(crate) fn of(volumes: &Path) -> Self {
        Self(volumes.join(".trash"))
    }

    pub(super) fn exists(&self) -> bool {
        self.0.exists()
    }

    /// The first to expire comes first.
    pub(super) fn entries(&self) -> Vec<Entry> {
        let entry = |file: std::fs::DirEntry| {
            let name = file.file_name().into_string().ok()?;
            let mut parts = name.splitn(3, '-');
            let (expires, bytes) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            Some(Entry { expires, bytes, volume: parts.next()?.to_owned(), path: file.path() })
        };
        let files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let mut entries: Vec<_> = files.filter_map(entry).collect();
        entries.sort();
        entries
    }

    pub(super) fn put(
        &self,
        data: &Path,
        volume: &str,
        expires: i64,
        bytes: u64,
    ) -> io::Result<()> {
        std::fs::create_dir_all(&self.0)?;
        std::fs::rename(data, self.0.join(format!("{expires}-{bytes}-{volume}")))?;
        std::fs::File::open(&self.0)?.sync_all()?;
        let disk = rustix::fs::statvfs(&self.0)?;
        let entries = self.entries();
        let mut total: u64 = entries.iter().map(|entry| entry.bytes).sum();
        for entry in entries.iter().filter(|entry| entry.volume != volume) {
            if total > disk.f_blocks.saturating_mul(disk.f_frsize) / DISK_SHARE {
                self.remove(entry, "it is over its budget")?;
                total -= entry.bytes;
            }
        }
        Ok(())
    }

    /// Moves a volume's data back to `place`, if it is here and nothing is there.
    pub(super) fn restore(&self, volume: &str, place: &Path) -> io::Result<()> {
        if !place.try_exists()?
            && let Some(entry) = self.entries().iter().rfind(|it| it.volume == volume)
        {
            ignore_missing(std::fs::rename(&entry.path, place))?;
            std::fs::File::open(&self.0)?.sync_all()?;
            tracing::info!(volume, "took a volume back from the trash");
        }
        Ok(())
    }

    pub(super) fn remove(&self, entry: &Entry, reason: &str) -> io::Result<()> {
        let (_alone, removing) = (REMOVAL.lock(), self.0.join(REMOVING));
        remove_tree(&removing)?;
        ignore_missing(std::fs::rename(&entry.path, &removing))?;
        tracing::info!(volume = entry.volume, reason, "removing a volume from the trash");
        remove_tree(&removing)
    }

    /// Finishes a removal that was cut off. An empty directory goes, unless it `has_items` to report.
    pub(super) fn tidy(&self, has_items: bool) -> io::Result<()> {
        let _alone = REMOVAL.lock();
        remove_tree(&self.0.join(REMOVING))?;
        if !has_items {
            _ = std::fs::remove_dir(&self.0);
        }
        Ok(())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.entries().iter().map(|entry| entry.bytes).sum()
    }

    /// Removes the oldest entries for as long as the disk `is_short`.
    pub(crate) fn free_space(&self, is_short: impl Fn() -> bool) {
        for entry in self.entries().iter().take_while(|_| is_short()) {
            if let Err(error) = self.remove(entry, "the disk is needed") {
                tracing::warn!(volume = entry.volume, %error, "cannot empty the trash");
            }
        }
    }
}

fn ignore_missing(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}
