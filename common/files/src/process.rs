//! The paths of another process: those in its arguments, and what one means to it.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The arguments of the process `pid`, its name first; none if it has ended. procfs would refuse them
/// all for one path that is not UTF-8.
pub fn arguments_of(pid: i32) -> Vec<OsString> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let ended = line.split_inclusive(|byte| *byte == 0);
    ended.map(|it| OsStr::from_bytes(it.strip_suffix(b"\0").unwrap_or(it)).into()).collect()
}

/// Whether the process `pid` finds at the absolute `path` what this one does: the same file, or none.
/// In a container it can have a file of its own there. Its mount namespace does not tell, because a
/// service may get a new one at each start.
pub fn is_same_for(pid: i32, path: &Path) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let theirs =
        Path::new(&format!("/proc/{pid}/root")).join(path.strip_prefix("/").unwrap_or(path));
    inode(&theirs) == inode(path)
}
