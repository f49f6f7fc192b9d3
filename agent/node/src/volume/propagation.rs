//! Lets the mounts that a CSI driver makes in its container reach the node.

use std::io;
use std::path::Path;

use parking_lot::Mutex;
use rustix::mount::{MountPropagationFlags, mount_bind_recursive, mount_change};

use crate::containerd::teardown::unescape;

/// Puts a directory on a shared mount, as the kubelet does with its root directory. Under systemd it
/// is on one already.
pub(crate) fn make_shared(directory: &Path) -> io::Result<()> {
    static CHANGING: Mutex<()> = Mutex::new(());
    let _guard = CHANGING.lock();
    let directory = directory.canonicalize()?;
    let table = std::fs::read("/proc/self/mountinfo")?;
    let (point, is_shared) = String::from_utf8_lossy(&table)
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ').take_while(|it| *it != "-");
            Some((unescape(fields.nth(4)?), fields.any(|it| it.starts_with("shared:"))))
        })
        .filter(|(point, _)| directory.starts_with(point))
        // Of several mounts at one point, this is the last.
        .max_by_key(|(point, _)| point.len())
        .unwrap_or_default();
    if is_shared {
        return Ok(());
    }
    if directory != Path::new(&point) {
        mount_bind_recursive(&directory, &directory)?;
    }
    Ok(mount_change(&directory, MountPropagationFlags::SHARED | MountPropagationFlags::REC)?)
}
