//! Identifies the runtime's programs on disk, so that an upgrade of their packages is noticed.

use std::os::unix::fs::MetadataExt as _;

/// The files of containerd, its shim and runc at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Installed([Option<String>; 3]);

impl Installed {
    pub(crate) fn read() -> Self {
        Self(["containerd", "containerd-shim-runc-v2", "runc"].map(identity))
    }
}

/// Changes whenever the program is replaced, even by a rebuild of the same version.
pub(super) fn identity(program: &str) -> Option<String> {
    let file = crate::command::find(program)?.metadata().ok()?;
    Some(format!("inode {}, {} bytes, modified at {}", file.ino(), file.size(), file.mtime()))
}
