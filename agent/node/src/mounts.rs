//! The mount table: reading it, detaching mounts, and mount propagation.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind_recursive, mount_change};

const TABLE: &str = "/proc/self/mountinfo";

/// A line of the mount table.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    point: PathBuf,
    is_shared: bool,
}

pub(crate) fn is_mounted(place: &Path) -> io::Result<bool> {
    let place = as_in_table(place)?;
    Ok(table()?.iter().any(|it| it.point == place))
}

/// The mount that `path` is on by its spelling. The path is not touched, so its links are not resolved.
pub(crate) fn point_above(path: &Path) -> io::Result<PathBuf> {
    let points = table()?.into_iter().map(|it| it.point);
    Ok(points.filter(|it| path.starts_with(it)).max().unwrap_or_default())
}

/// Detaches the mounts at and below `dir`, and checks that none is left. `stays` is asked with
/// each mount point, relative to the directory.
pub(crate) fn unmount_below(dir: &Path, stays: impl Fn(&Path) -> bool) -> io::Result<()> {
    let dir = as_in_table(dir)?;
    let mut tries = 0..3;
    loop {
        let mut points: Vec<_> = table()?.into_iter().map(|it| it.point).collect();
        points.retain(|it| it.strip_prefix(&dir).is_ok_and(|relative| !stays(relative)));
        // The outermost first: see `detach`.
        points.sort();
        points.dedup_by(|inner, outer| inner.starts_with(outer));
        let Some(first) = points.first() else { return Ok(()) };
        if tries.next().is_none() {
            return Err(io::Error::other(format!("{} is still mounted", first.display())));
        }
        for point in &points {
            detach(point);
        }
    }
}

/// Detaches the mounts at `point` with all inside them. Propagation is cut first: what is inside a bind
/// mount may be a disk of the host, which would be unmounted at its own place, too.
pub(crate) fn detach(point: &Path) {
    let one_way = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    while mount_change(point, one_way).is_ok()
        && rustix::mount::unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok()
    {
    }
}

/// Resolves the links above `path`. It is not touched itself: it may be a mount that hangs.
fn as_in_table(path: &Path) -> io::Result<PathBuf> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(path.into()) };
    match parent.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(path.into()),
        parent => Ok(parent?.join(name)),
    }
}

/// All mounts, in the order in which they were made. procfs would leave blanks escaped, and refuse
/// the table for one mount point that is not UTF-8.
fn table() -> io::Result<Vec<Mount>> {
    let text =
        std::fs::read(TABLE).map_err(|error| io::Error::other(format!("{TABLE}: {error}")))?;
    parse(&text).ok_or_else(|| io::Error::other(format!("{TABLE} is malformed")))
}

fn parse(text: &[u8]) -> Option<Vec<Mount>> {
    let mount = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ').take_while(|it| *it != b"-");
        let point = unescape(fields.nth(4)?);
        Some(Mount { point, is_shared: fields.any(|it| it.starts_with(b"shared:")) })
    };
    text.trim_ascii_end().split(|byte| *byte == b'\n').map(mount).collect()
}

/// The table has blanks and backslashes as octal escapes, and all other bytes as they are.
fn unescape(mut text: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(text.len());
    while let Some((first, rest)) = text.split_first() {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let escaped = digits.and_then(|it| u8::from_str_radix(str::from_utf8(it).ok()?, 8).ok());
        path.push(escaped.unwrap_or(*first));
        text = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(path).into()
}

/// Puts a directory on a shared mount, as the kubelet does with its root directory. Under systemd it
/// is on one already. It must come before any mount below the directory, which it would cover.
pub(crate) fn make_shared(directory: &Path) -> io::Result<()> {
    static CHANGING: Mutex<()> = Mutex::new(());
    let _guard = CHANGING.lock();
    std::fs::create_dir_all(directory)?;
    let directory = directory.canonicalize()?;
    let is_shared = table()?
        .into_iter()
        .filter(|it| directory.starts_with(&it.point))
        // Of several mounts at one point, this is the last.
        .max_by_key(|it| it.point.as_os_str().len())
        .is_some_and(|it| it.is_shared);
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
    fn a_mount_point_is_any_bytes_and_a_table_is_never_empty() {
        let point = OsString::from_vec(b"/a b\\\xff".to_vec()).into();
        let found = parse(b"2 1 0:3 / /a\\040b\\134\xff rw shared:1 - tmpfs none rw\n");
        assert_eq!(found, Some(vec![Mount { point, is_shared: true }]));
        assert_eq!((parse(b""), parse(b"2 1\n")), (None, None));
    }
}
