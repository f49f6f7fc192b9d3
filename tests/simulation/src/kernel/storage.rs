//! What is durable of the files in a directory, and what a power cut leaves of the rest.
//!
//! The real files stand for the page cache. As on ext4, the sync of any directory makes all names
//! durable, and an unsynced end of a file survives only from its beginning.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rand::RngExt as _;
use rand::rngs::StdRng;

const SECTOR_BYTES: usize = 512;
const PAGE_BYTES: usize = 4096;

/// Paths below the root, each after its parent, and their inodes; `None` for a directory.
type Names = BTreeMap<PathBuf, Option<u64>>;

/// The durable side of one directory tree, which must lie where inodes are not used again (tmpfs).
#[derive(Default)]
pub struct Storage {
    pub root: PathBuf,
    names: Names,
    files: BTreeMap<u64, File>,
}

#[derive(Default)]
struct File {
    durable: Vec<u8>,
    /// Pages that a failed sync has marked clean: no later one writes them unless they change.
    forgotten: BTreeSet<usize>,
}

impl Storage {
    pub fn create(root: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&root)?;
        Ok(Self { root, ..Self::default() })
    }

    pub fn list(&self) -> io::Result<Names> {
        let (mut names, mut directories) = (Names::new(), vec![PathBuf::new()]);
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(self.root.join(&directory))? {
                let entry = entry?;
                let (path, is_directory) =
                    (directory.join(entry.file_name()), entry.file_type()?.is_dir());
                directories.extend(is_directory.then(|| path.clone()));
                names.insert(path, (!is_directory).then(|| entry.ino()));
            }
        }
        Ok(names)
    }

    /// A sync of a file or a directory has ended.
    pub fn synced(&mut self, path: &Path, succeeded: bool) -> io::Result<()> {
        let metadata = fs::metadata(path)?;
        if metadata.is_dir() {
            if succeeded {
                self.names = self.list()?;
            }
            return Ok(());
        }
        let (file, cached) = (self.files.entry(metadata.ino()).or_default(), fs::read(path)?);
        if succeeded {
            file.durable = file.without_forgotten(cached);
        } else {
            let pages = cached.chunks(PAGE_BYTES).zip(file.durable.as_chunks::<PAGE_BYTES>().0);
            file.forgotten.extend(pages.enumerate().filter(|(_, it)| it.0 != it.1).map(|it| it.0));
        }
        Ok(())
    }

    pub fn has_forgotten(&self) -> bool {
        self.files.values().any(|file| !file.forgotten.is_empty())
    }

    pub fn written(&mut self, path: &Path, bytes: Range<usize>) -> io::Result<()> {
        let pages = bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES);
        if let Some(file) = self.files.get_mut(&fs::metadata(path)?.ino()) {
            file.forgotten.retain(|page| !pages.contains(page));
        }
        Ok(())
    }

    /// Makes everything durable as it is.
    pub fn sync_all(&mut self) -> io::Result<()> {
        self.files.clear();
        self.names = self.list()?;
        let files = self.names.iter().filter(|it| it.1.is_some()).map(|it| self.root.join(it.0));
        files.collect::<Vec<_>>().iter().try_for_each(|path| self.synced(path, true))
    }

    /// The same files in another directory, as durable as they were.
    pub fn copy(mut self, root: PathBuf) -> io::Result<Self> {
        let (mut copy, names) = (Self::create(root)?, self.list()?);
        let moved = copy.fill(&names, |path, _| fs::read(self.root.join(path)))?;
        let renumber = |inode| moved.get(&inode).copied().unwrap_or(inode);
        self.files.retain(|inode, _| {
            moved.contains_key(inode) || self.names.values().any(|it| *it == Some(*inode))
        });
        copy.names = self.names.into_iter().map(|(path, it)| (path, it.map(renumber))).collect();
        copy.files = self.files.into_iter().map(|(inode, it)| (renumber(inode), it)).collect();
        Ok(copy)
    }

    /// What a power cut may leave, in another directory.
    pub fn cut_power(mut self, root: PathBuf, random: &mut StdRng) -> io::Result<Self> {
        let (mut copy, current) = (Self::create(root)?, self.list()?);
        let names = if random.random() { &current } else { &self.names };
        copy.fill(names, |_, inode| {
            let file = self.files.remove(&inode).unwrap_or_default();
            let Some((path, _)) = current.iter().find(|it| *it.1 == Some(inode)) else {
                return Ok(file.durable);
            };
            let cached = file.without_forgotten(fs::read(self.root.join(path))?);
            // A generator for each file, so that the length of one does not decide the next.
            Ok(survivor(file.durable, cached, &mut rand::SeedableRng::from_rng(random)))
        })?;
        copy.sync_all()?;
        Ok(copy)
    }

    /// Creates the names, links as links. Returns the new inode of each old one.
    fn fill(
        &self,
        names: &Names,
        mut content: impl FnMut(&Path, u64) -> io::Result<Vec<u8>>,
    ) -> io::Result<BTreeMap<u64, u64>> {
        let mut made: BTreeMap<u64, PathBuf> = BTreeMap::new();
        for (name, inode) in names {
            let path = self.root.join(name);
            match inode.map(|inode| (inode, made.get(&inode))) {
                None => fs::create_dir(path)?,
                Some((_, Some(first))) => fs::hard_link(first, path)?,
                Some((inode, None)) => {
                    fs::write(&path, content(name, inode)?)?;
                    made.insert(inode, path);
                }
            }
        }
        made.into_iter().map(|(old, path)| Ok((old, fs::metadata(path)?.ino()))).collect()
    }
}

impl File {
    fn without_forgotten(&self, mut cached: Vec<u8>) -> Vec<u8> {
        for page in &self.forgotten {
            let range = page * PAGE_BYTES..(page + 1) * PAGE_BYTES;
            if let (Some(new), Some(old)) = (cached.get_mut(range.clone()), self.durable.get(range))
            {
                new.copy_from_slice(old);
            }
        }
        cached
    }
}

/// None of the unsynced changes, all of them, or some sectors.
fn survivor(durable: Vec<u8>, mut cached: Vec<u8>, random: &mut StdRng) -> Vec<u8> {
    match random.random_range(0..4) {
        0 | 1 => return durable,
        2 => return cached,
        _ => {}
    }
    cached.truncate(random.random_range(durable.len().min(cached.len())..=cached.len()));
    for (new, old) in cached.chunks_mut(SECTOR_BYTES).zip(durable.chunks(SECTOR_BYTES)) {
        if random.random() {
            let common = new.len().min(old.len());
            new[..common].copy_from_slice(&old[..common]);
        }
    }
    cached
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All that power cuts leave of the file `f`, which held a synced page of ones before `work`.
    fn survivors(work: impl Fn(&mut Storage, &Path)) -> BTreeSet<Option<Vec<u8>>> {
        let after = |seed| {
            let base = tempfile::tempdir_in("/dev/shm").unwrap();
            let mut storage = Storage::create(base.path().join("a")).unwrap();
            let path = storage.root.join("f");
            fs::write(&path, [1; PAGE_BYTES]).unwrap();
            storage.sync_all().unwrap();
            work(&mut storage, &path);
            let restarted = storage.copy(base.path().join("b")).unwrap();
            let random = &mut kijabi_faults::generator(seed, 0);
            fs::read(restarted.cut_power(base.path().join("c"), random).unwrap().root.join("f"))
                .ok()
        };
        (0..40).map(after).collect()
    }

    fn page(byte: u8) -> Option<Vec<u8>> {
        Some(vec![byte; PAGE_BYTES])
    }

    #[test]
    fn an_unsynced_write_is_lost_kept_or_torn() {
        let found = survivors(|_, path| fs::write(path, [2; PAGE_BYTES]).unwrap());
        assert!(found.contains(&page(1)) && found.contains(&page(2)) && found.len() > 2);
    }

    #[test]
    fn an_unsynced_removal_may_be_undone() {
        assert_eq!(survivors(|_, path| fs::remove_file(path).unwrap()), [None, page(1)].into());
    }

    #[test]
    fn after_a_failed_sync_only_a_new_write_reaches_the_disk() {
        for (written, left) in [(0..0, 1), (0..1, 2)] {
            let found = survivors(|storage, path| {
                fs::write(path, [2; PAGE_BYTES]).unwrap();
                storage.synced(path, false).unwrap();
                storage.written(path, written.clone()).unwrap();
                storage.synced(path, true).unwrap();
            });
            assert_eq!(found, [page(left)].into());
        }
    }
}
