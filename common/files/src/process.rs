//! What a path means to another process.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Whether the process `pid` finds at the absolute `path` what this one does: the same file, or none.
/// In a container it can have a file of its own there. Its mount namespace does not tell, because a
/// service may get a new one at each start.
pub fn is_same_for(pid: i32, path: &Path) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let theirs =
        Path::new(&format!("/proc/{pid}/root")).join(path.strip_prefix("/").unwrap_or(path));
    inode(&theirs) == inode(path)
}
