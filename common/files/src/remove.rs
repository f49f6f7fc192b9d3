//! Removes a tree without following a link or entering a mount.
//!
//! Each call names one entry of an open directory, so the kernel makes both checks. A tree may come
//! from a pod: its depth costs neither stack nor descriptors.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat, openat2, unlinkat};
use rustix::io::Errno;

/// Subdirectories that are remembered from one pass over a directory.
const BATCH_MAX: usize = 1_024;
/// Levels of a path that an error shows.
const SHOWN_MAX: usize = 32;

/// A directory that is being emptied.
struct Level {
    name: OsString,
    /// The device and inode of its parent.
    parent: (u64, u64),
    subdirectories: Vec<OsString>,
}

/// Removes a file, a link, or a directory with all in it. A missing `path` is no error.
///
/// At a mount point, also a bind mount or `path` itself, it stops with
/// [`ResourceBusy`](io::ErrorKind::ResourceBusy). Only links above `path` are followed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (parent, name) = split(path)?;
    let mut levels = Vec::new();
    walk(parent, name, &mut levels).map_err(|error| {
        let below: PathBuf = levels.iter().take(SHOWN_MAX).map(|it| &it.name).collect();
        io::Error::new(error.kind(), format!("in {}: {error}", parent.join(below).display()))
    })
}

/// A path's directory and its last part.
pub(crate) fn split(path: &Path) -> io::Result<(&Path, &OsStr)> {
    let name = path.file_name().ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("{} names no file", path.display()))
    })?;
    Ok((path.parent().filter(|it| *it != Path::new("")).unwrap_or(Path::new(".")), name))
}

fn walk(parent: &Path, name: &OsStr, levels: &mut Vec<Level>) -> io::Result<()> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut directory = match rustix::fs::open(parent, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        opened => File::from(opened?),
    };
    let mut next = (!unlink(&directory, name)?).then(|| name.to_owned());
    loop {
        if let Some(name) = next {
            let parent = identity(&directory)?;
            directory = enter(&directory, &name).map_err(|error| failed(&name, error))?;
            levels.push(Level { name, parent, subdirectories: Vec::new() });
        } else if let Some(emptied) = levels.pop() {
            directory = enter(&directory, OsStr::new(".."))?;
            if identity(&directory)? != emptied.parent {
                return Err(io::Error::other("a directory was moved while it was being removed"));
            }
            if !unlink(&directory, &emptied.name)? {
                return Err(failed(&emptied.name, Errno::NOTEMPTY));
            }
        }
        let Some(level) = levels.last_mut() else { return Ok(()) };
        if level.subdirectories.is_empty() {
            level.subdirectories = sweep(&directory)?;
        }
        next = level.subdirectories.pop();
    }
}

/// Unlinks a directory's entries, and returns a batch of those that have to be emptied first.
fn sweep(directory: &File) -> io::Result<Vec<OsString>> {
    let mut left = Vec::new();
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." && !unlink(directory, name)? {
            left.push(name.to_owned());
        }
        if left.len() == BATCH_MAX {
            break;
        }
    }
    Ok(left)
}

/// False for a directory that is not empty.
fn unlink(directory: &File, name: &OsStr) -> io::Result<bool> {
    let unlinked = match unlinkat(directory, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(directory, name, AtFlags::REMOVEDIR),
        other => other,
    };
    match unlinked {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(failed(name, error)),
    }
}

fn enter(directory: &File, name: &OsStr) -> Result<File, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = match openat2(directory, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
        // Before Linux 5.6. `unlink` has refused what was a mount point a moment ago.
        Err(Errno::NOSYS) => openat(directory, name, flags, Mode::empty()),
        other => other,
    };
    opened.map(File::from)
}

fn identity(directory: &File) -> io::Result<(u64, u64)> {
    directory.metadata().map(|it| (it.dev(), it.ino()))
}

fn failed(name: &OsStr, error: Errno) -> io::Error {
    let name = name.display();
    match error {
        Errno::BUSY | Errno::XDEV => io::Error::new(
            io::ErrorKind::ResourceBusy,
            format!("{name} is a mount point or in use"),
        ),
        _ => io::Error::new(error.kind(), format!("{name}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::mount::{UnmountFlags, mount_bind, unmount};

    use super::*;

    /// Returns a temporary directory, the root of `tree/a/b` in it, and a sibling that holds
    /// `file`.
    fn scene() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let (tree, outside) = (root.path().join("tree"), root.path().join("outside"));
        std::fs::create_dir_all(tree.join("a/b")).unwrap();
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join("file"), "data").unwrap();
        (root, tree, outside)
    }

    #[test]
    fn links_are_removed_and_not_followed() {
        let (_root, tree, outside) = scene();
        symlink(&outside, tree.join("top")).unwrap();
        symlink(&outside, tree.join("a").join(OsStr::from_bytes(b"\xff"))).unwrap();
        remove_tree(&tree.join("..")).unwrap_err();
        for path in [tree.join("top/"), tree.clone(), tree.clone(), tree.join("a/b")] {
            remove_tree(&path).unwrap();
            assert!(!path.exists() && outside.join("file").exists());
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_bind_mount_of_the_same_file_system_is_not_entered() {
        let (_root, tree, outside) = scene();
        let (above, point) = (File::open(tree.join("a")).unwrap(), tree.join("a/b"));
        mount_bind(&outside, &point).unwrap();
        let removed = [remove_tree(&tree), remove_tree(&point)];
        let entered = enter(&above, OsStr::new("b"));
        unmount(&point, UnmountFlags::DETACH).unwrap();
        assert_eq!(removed.map(|it| it.unwrap_err().kind()), [io::ErrorKind::ResourceBusy; 2]);
        assert_eq!(entered.unwrap_err(), Errno::XDEV);
        assert!(outside.join("file").exists());
    }

    #[test]
    fn a_tree_may_be_deeper_than_a_path_and_wider_than_a_batch() {
        let (_root, tree, _) = scene();
        let mut directory = File::open(&tree).unwrap();
        for index in 0..3 * BATCH_MAX {
            std::fs::create_dir_all(tree.join(format!("{index}/inner"))).unwrap();
            rustix::fs::mkdirat(&directory, "deep", Mode::RWXU).unwrap();
            directory = enter(&directory, OsStr::new("deep")).unwrap();
        }
        drop(directory);
        remove_tree(&tree).unwrap();
        assert!(!tree.exists());
    }
}
