//! Reads and copies data directories, and mounts small disks for them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::succeed;

/// The files and directories below `dir`. A running member may delete some during the walk.
pub fn walk(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| walk(&path).into_iter().chain([path])).collect()
}

/// The files below `dir`, by their paths relative to it.
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    assert!(dir.is_dir(), "{} is no directory", dir.display());
    let read = |path: PathBuf| Some((path.strip_prefix(dir).ok()?.into(), fs::read(&path).ok()?));
    walk(dir).into_iter().filter_map(read).collect()
}

/// Copies a directory with its permissions.
pub fn copy_directory(from: &Path, to: &Path) {
    succeed(Command::new("cp").arg("-a").arg(from).arg(to));
}

/// A file system in memory, unmounted when dropped. It needs root.
pub struct Disk(tempfile::TempDir);

impl Disk {
    /// Mounts one of this size.
    pub fn new(mib: usize) -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        disk.mount(&format!("size={mib}m,mode=700"));
        disk
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Changes its size, and keeps its files.
    pub fn resize(&self, mib: usize) {
        self.mount(&format!("remount,size={mib}m"));
    }

    fn mount(&self, options: &str) {
        succeed(
            Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(self.path()),
        );
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}
