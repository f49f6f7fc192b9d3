//! Applies `fsGroup` to a volume recursively.
//!
//! Other pods may be replacing directories with symlinks meanwhile, so each entry is opened
//! relative to its parent, and links are never followed.

use std::ffi::OsString;
use std::fs::Permissions;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use rustix::fs::{Mode, OFlags};

use crate::limits::VOLUME_DEPTH_MAX;

const FILE_MODE: u32 = 0o660;
const DIR_MODE: u32 = 0o2770;

/// Whether the volume's root has the right group and mode, for `fsGroupChangePolicy:
/// OnRootMismatch`.
pub(super) fn root_matches(root: &Path, group: u32) -> bool {
    std::fs::metadata(root).is_ok_and(|it| it.gid() == group && it.mode() & DIR_MODE == DIR_MODE)
}

/// Sets the group and mode of everything in a volume. Blocks.
pub(super) fn set_group(root: &Path, group: u32) -> anyhow::Result<()> {
    let shown = root.display();
    let failed = |error: std::io::Error| anyhow!("applyFSGroup failed for {shown}: {error}");
    let top = open(rustix::fs::CWD, root).map_err(|error| failed(error.into()))?;
    set(&top, group).map_err(failed)?;
    let mut open_dirs = vec![(names(&top).map_err(failed)?, top)];
    while let Some((left, dir)) = open_dirs.last_mut() {
        let Some(name) = left.pop() else {
            open_dirs.pop();
            continue;
        };
        let Ok(entry) = open(&*dir, Path::new(&name)) else {
            // Gone, or a link: that has no mode of its own.
            let link = place(dir).join(&name);
            let _ = std::os::unix::fs::lchown(link, None, Some(group));
            continue;
        };
        if set(&entry, group).map_err(failed)? {
            if open_dirs.len() >= VOLUME_DEPTH_MAX {
                bail!("{shown} has more than {VOLUME_DEPTH_MAX} levels of directories");
            }
            open_dirs.push((names(&entry).map_err(failed)?, entry));
        }
    }
    Ok(())
}

fn open(dir: impl AsFd, name: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(dir, name, flags, Mode::empty())?;
    let kind = rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(&opened)?.st_mode);
    if kind == rustix::fs::FileType::Symlink {
        return Err(rustix::io::Errno::LOOP);
    }
    Ok(opened)
}

/// The path under which this process reaches an opened file, whatever its name is by now.
fn place(opened: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", opened.as_raw_fd()).into()
}

fn names(dir: &OwnedFd) -> std::io::Result<Vec<OsString>> {
    let entries = std::fs::read_dir(place(dir))?;
    entries.map(|entry| entry.map(|entry| entry.file_name())).collect()
}

/// Sets group and mode of one file, and tells whether it is a directory.
fn set(opened: &OwnedFd, group: u32) -> std::io::Result<bool> {
    let path = place(opened);
    let before = std::fs::metadata(&path)?;
    let wanted = before.mode() & 0o7777 | if before.is_dir() { DIR_MODE } else { FILE_MODE };
    if before.gid() != group {
        std::os::unix::fs::chown(&path, None, Some(group))?;
    }
    if before.gid() != group || before.mode() & 0o7777 != wanted {
        std::fs::set_permissions(&path, Permissions::from_mode(wanted))?;
    }
    Ok(before.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn fs_group_is_applied_recursively_without_following_symlinks() {
        let outside = tempfile::tempdir().unwrap();
        let secret = outside.path().join("secret");
        std::fs::write(&secret, "x").unwrap();
        std::fs::set_permissions(&secret, Permissions::from_mode(0o600)).unwrap();
        let volume = tempfile::tempdir().unwrap();
        let at = |name: &str| volume.path().join(name);
        std::fs::create_dir_all(at("a/b")).unwrap();
        std::fs::write(at("a/b/file"), "x").unwrap();
        std::fs::set_permissions(at("a/b/file"), Permissions::from_mode(0o700)).unwrap();
        std::os::unix::fs::symlink(&secret, at("a/link")).unwrap();
        std::os::unix::fs::symlink(outside.path(), at("folder")).unwrap();
        assert!(!root_matches(volume.path(), 9));
        set_group(volume.path(), 9).unwrap();
        let stat = |path: &Path| {
            let it = std::fs::metadata(path).unwrap();
            (it.mode() & 0o7777, it.gid())
        };
        assert!(root_matches(volume.path(), 9));
        assert_eq!(stat(&at("a/b")), (0o2775, 9));
        assert_eq!(stat(&at("a/b/file")), (0o760, 9));
        assert_eq!(std::fs::symlink_metadata(at("a/link")).unwrap().gid(), 9);
        assert_eq!(stat(&secret), (0o600, 0));
    }
}
