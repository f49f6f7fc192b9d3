//! Disks of a limited size. Only log segments and tables take room: the other files do not shrink
//! with the simulation's scale.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::path::Path;

use super::disk::{Disk, WORKS, is_data, paths};
use super::{Outcome, outside, with};

/// What is free on a disk without a capacity.
const AMPLE_BYTES: u64 = 1 << 40;
/// A restore reserves a log segment of the real size, which would be out of scale.
const ALLOCATION_BYTES_MAX: u64 = 16 << 20;

impl Disk {
    pub fn used(&self) -> u64 {
        let names = self.storage.list().expect(WORKS).into_iter().filter(|it| is_data(&it.0));
        let size = |path| self.storage.root.join(path).metadata().expect(WORKS).len();
        let by_inode: BTreeMap<_, _> = names.map(|(path, inode)| (inode, size(path))).collect();
        by_inode.values().sum()
    }
}

pub fn free(path: &Path) -> u64 {
    with(|kernel| {
        let disk = &kernel.machines[kernel.owner(path)?].disk;
        Some(disk.capacity?.saturating_sub(disk.used()))
    })
    .unwrap_or(AMPLE_BYTES)
}

/// Before a file grows to the length that `end` gives for its present one.
pub fn grow(descriptor: i32, end: impl FnOnce(u64) -> u64) -> Outcome<()> {
    if with(|kernel| kernel.machines.iter().all(|it| it.disk.capacity.is_none())) {
        return Ok(());
    }
    let (link, path) = paths(descriptor);
    let length = link.metadata().expect(WORKS).len();
    let more = end(length).saturating_sub(length);
    let needed = if is_data(&path) { more } else { more.min(1) };
    if needed > 0 && needed > free(&path) { Err(libc::ENOSPC) } else { Ok(()) }
}

pub fn allocate(descriptor: i32, end: u64) -> Outcome<()> {
    if end > ALLOCATION_BYTES_MAX {
        return Err(libc::EOPNOTSUPP);
    }
    grow(descriptor, |_| end)?;
    outside(|| {
        let file = OpenOptions::new().write(true).open(paths(descriptor).0).expect(WORKS);
        file.set_len(end.max(file.metadata().expect(WORKS).len())).expect(WORKS);
    });
    Ok(())
}
