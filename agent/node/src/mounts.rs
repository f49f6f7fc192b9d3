//! The mount table: reading it, detaching mounts, and mount propagation.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind_recursive, mount_change};

use crate::Error;

pub(crate) fn is_mounted(place: &Path) -> bool {
    mounts_below(place).iter().any(|point| point == place)
}

/// Detaches every mount below `folder`, the innermost first, and checks that none is left.
pub(crate) fn unmount_below(folder: &Path) -> Result<(), Error> {
    for _ in 0..3 {
        let mounts = mounts_below(folder);
        if mounts.is_empty() {
            return Ok(());
        }
        for mount in mounts.iter().rev() {
            let _ = rustix::mount::unmount(mount, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        }
    }
    match mounts_below(folder).pop() {
        None => Ok(()),
        Some(mount) => Err(Error::config(format!(
            "{} is still mounted, so nothing below {} was deleted",
            mount.display(),
            folder.display()
        ))),
    }
}

/// The mount points below a folder (or at it), in the order they were mounted.
pub(crate) fn mounts_below(folder: &Path) -> Vec<PathBuf> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(|point| PathBuf::from(unescape(point)))
        .filter(|point| point.starts_with(folder))
        .collect()
}

/// mountinfo writes blanks and backslashes as octal escapes.
fn unescape(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    let bytes = text.as_bytes();
    let mut at = 0;
    while at < bytes.len() {
        let code = (bytes[at] == b'\\')
            .then(|| text.get(at + 1..at + 4))
            .flatten()
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match code {
            Some(byte) => {
                out.push(byte);
                at += 4;
            }
            None => {
                out.push(bytes[at]);
                at += 1;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// Puts a directory on a shared mount, as the kubelet does with its root directory. Under systemd it
/// is on one already. It must come before any mount below the directory, which it would cover.
pub(crate) fn make_shared(directory: &Path) -> io::Result<()> {
    static CHANGING: Mutex<()> = Mutex::new(());
    let _guard = CHANGING.lock();
    std::fs::create_dir_all(directory)?;
    let directory = directory.canonicalize()?;
    let table = std::fs::read("/proc/self/mountinfo")?;
    let (_, is_shared) = String::from_utf8_lossy(&table)
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ').take_while(|it| *it != "-");
            Some((unescape(fields.nth(4)?), fields.any(|it| it.starts_with("shared:"))))
        })
        .filter(|(point, _)| directory.starts_with(point))
        // Of several mounts at one point, this is the last.
        .max_by_key(|(point, _)| point.len())
        .unwrap_or_default();
    let share =
        || mount_change(&directory, MountPropagationFlags::SHARED | MountPropagationFlags::REC);
    // It fails for what is no mount point.
    if !is_shared && share().is_err() {
        mount_bind_recursive(&directory, &directory)?;
        share()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        assert_eq!(unescape(r"/a\040b\134c"), r"/a b\c");
        assert_eq!(unescape(r"/plain\9"), r"/plain\9");
    }
}
