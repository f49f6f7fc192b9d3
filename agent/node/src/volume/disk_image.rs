//! An ext4 file system in a preallocated file: a `local-path` volume whose size is enforced.
//!
//! Each pod mounts the image below its own directory. mount(8) reuses the loop device of a file that
//! has one, so pods share one file system, and the kernel frees the device with the last mount.
//! The file is never sparse: a full disk below it would be an I/O error inside it. All calls block.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use rustix::fs::{FallocateFlags, FlockOperation, StatVfs};
use rustix::io::Errno;

use super::is_mounted;
use super::trash::Trash;
use crate::command::{command, require};
use crate::limits::{DISK_IMAGE_BYTES_MIN, DISK_MARGIN_BYTES_MAX};

/// e2fsck exits with less than this if the file system is sound or has been repaired.
const FSCK_UNREPAIRED: i32 = 4;

/// Checks that this machine has the programs and the kernel driver for disk images.
pub(super) fn check_support() -> anyhow::Result<()> {
    require("mkfs.ext4", "apt-get install e2fsprogs")?;
    File::open("/dev/loop-control").map(drop).map_err(|error| anyhow!("no loop devices: {error}"))
}

/// An image file, which need not exist, and the exclusive right to work on its directory.
pub(super) struct DiskImage {
    path: PathBuf,
    /// Programs inherit this lock, so a restarted agent waits for a resize that is still running.
    directory: File,
}

impl DiskImage {
    /// Waits for the lock and creates the directory, which only root may enter, if it is missing.
    pub(super) fn lock(path: &Path) -> io::Result<Self> {
        let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        let directory = File::open(parent)?;
        rustix::io::retry_on_intr(|| rustix::fs::flock(&directory, FlockOperation::LockExclusive))?;
        Ok(Self { path: path.to_owned(), directory })
    }

    /// Creates the image unless it exists. It gets its name only when it is complete.
    pub(super) fn create(&self, bytes: u64) -> io::Result<()> {
        if self.path.try_exists()? {
            return Ok(());
        }
        let draft = self.path.with_file_name(".new");
        if let Err(error) = self.format(&draft, file_size(bytes)) {
            let _ = std::fs::remove_file(&draft);
            return Err(error);
        }
        std::fs::rename(draft, &self.path)?;
        self.directory.sync_all()
    }

    fn format(&self, draft: &Path, bytes: u64) -> io::Result<()> {
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(draft)?;
        self.make_room(&file, bytes)?;
        file.set_len(bytes)?;
        // A volume may grow, so it does not get the layout that mkfs chooses for a small disk.
        self.run("mkfs.ext4", &["-qF", "-m0", "-b4096", "-Tdefault"], &[draft])?;
        self.run("debugfs", &["-wR", "set_inode_field / mode 040777"], &[draft])?;
        // After mkfs, which punches holes.
        allocate(&file, bytes)?;
        file.sync_all()
    }

    /// Mounts the image at `target` unless it is mounted there.
    pub(super) fn mount(&self, target: &Path) -> io::Result<()> {
        std::fs::create_dir_all(target)?;
        if is_mounted(target)? {
            return Ok(());
        }
        if self.device()?.is_none() {
            self.run("e2fsck", &["-p"], &[&self.path])?;
        }
        // Zeroing inode tables would punch holes, and unwritten parts of the file are zero anyway.
        let options = "loop,nodev,noinit_itable,errors=remount-ro";
        self.run("mount", &["-t", "ext4", "-o", options], &[&self.path, target])?;
        // Databases refuse a data directory that is not empty. It stays if fsck put files there.
        let _ = std::fs::remove_dir(target.join("lost+found"));
        if let Some(device) = self.device()? {
            // Avoids caching each page twice. Not every file system supports it.
            let _ = self.run("losetup", &["--direct-io=on"], &[&device]);
        }
        Ok(())
    }

    /// Grows the file and its file system, mounted or not, to at least `bytes`.
    pub(super) fn grow(&self, bytes: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(&self.path)?;
        let before = file.metadata()?.len();
        let bytes = file_size(bytes).max(before);
        if bytes > before {
            self.make_room(&file, bytes)?;
            allocate(&file, bytes).or_else(|error| file.set_len(before).and(Err(error)))?;
            file.sync_all()?;
        }
        if let Some(device) = self.device()? {
            self.run("losetup", &["--set-capacity"], &[&device])?;
            self.run("resize2fs", &[], &[&device])?;
        } else {
            self.run("e2fsck", &["-fp"], &[&self.path])?;
            self.run("resize2fs", &[], &[&self.path])?;
        }
        allocate(&file, bytes)
    }

    /// Frees space in the trash, unless the volume would not fit anyway.
    fn make_room(&self, file: &File, bytes: u64) -> io::Result<()> {
        if let Some(trash) = self.path.parent().map(Trash::of)
            && check_room(file, bytes.saturating_sub(trash.bytes())).is_ok()
        {
            trash.free_space(|| check_room(file, bytes).is_err());
        }
        check_room(file, bytes)
    }

    /// The image's loop device, if it is in use in any mount namespace.
    fn device(&self) -> io::Result<Option<PathBuf>> {
        let options = ["--noheadings", "--output=NAME", "--associated"];
        let names = self.run("losetup", &options, &[&self.path])?;
        Ok(names.split_whitespace().next().map(PathBuf::from))
    }

    fn run(&self, program: &str, options: &[&str], paths: &[&Path]) -> io::Result<String> {
        let mut command = command(program).into_std();
        let output = command.args(options).args(paths).stdin(self.directory.try_clone()?).output();
        let output = output.map_err(|error| io::Error::other(format!("{program}: {error}")))?;
        let failure = if program == "e2fsck" { FSCK_UNREPAIRED } else { 1 };
        if output.status.code().is_some_and(|code| code < failure) {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let reason = String::from_utf8_lossy(&output.stderr);
        Err(io::Error::other(format!("{program} failed: {}: {}", output.status, reason.trim())))
    }
}

/// Whole mebibytes.
fn file_size(bytes: u64) -> u64 {
    bytes.max(DISK_IMAGE_BYTES_MIN).checked_next_multiple_of(1 << 20).unwrap_or(u64::MAX)
}

fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    match rustix::io::retry_on_intr(|| {
        rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes)
    }) {
        Err(Errno::OPNOTSUPP) => file.set_len(bytes),
        outcome => Ok(outcome?),
    }
}

fn check_room(file: &File, bytes: u64) -> io::Result<()> {
    let needed = bytes.saturating_sub(file.metadata()?.blocks() * 512);
    if needed <= spare_bytes(&rustix::fs::fstatvfs(file)?) {
        return Ok(());
    }
    let message = format!(
        "the node's disk has no room for a volume of {}Mi; a StorageClass with enforceSize: \"false\" \
         reserves nothing",
        bytes >> 20
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// What volumes may still take: they leave the default eviction threshold, 5%, and a margin free.
pub(super) fn spare_bytes(disk: &StatVfs) -> u64 {
    let usable = disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail;
    let threshold = usable.saturating_mul(disk.f_frsize) / 20;
    let available = disk.f_bavail.saturating_mul(disk.f_frsize);
    available.saturating_sub(threshold + threshold.min(DISK_MARGIN_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_stop_short_of_disk_pressure() {
        let mut disk = rustix::fs::statvfs("/").unwrap();
        disk.f_frsize = 1 << 30;
        for (size, free, spare) in [(20, 12, 10), (20, 1, 0), (1_000, 80, 25)] {
            (disk.f_blocks, disk.f_bfree, disk.f_bavail) = (size, free, free);
            assert_eq!(spare_bytes(&disk) >> 30, spare, "{free} of {size} GiB free");
        }
    }
}
