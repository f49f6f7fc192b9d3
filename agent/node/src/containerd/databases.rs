//! Checks containerd's databases before it starts on them.
//!
//! On one that is cut short it crashes without naming it, and without the snapshotter's it starts
//! but runs no container.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::Error;

/// An error that names a damaged database below containerd's `root`.
pub(super) fn check(root: &Path) -> Result<(), Error> {
    let snapshotters = ["overlayfs", "native"]
        .map(|name| root.join(format!("io.containerd.snapshotter.v1.{name}")));
    let of_snapshots = snapshotters.iter().map(|directory| {
        let snapshots = std::fs::read_dir(directory.join("snapshots"));
        (directory.join("metadata.db"), snapshots.is_ok_and(|mut found| found.next().is_some()))
    });
    // Without this one, images are fetched again.
    let main = (root.join("io.containerd.metadata.v1.bolt/meta.db"), false);
    for (file, is_needed) in of_snapshots.chain([main]) {
        let size = file.metadata().map_or(0, |found| found.len());
        let is_damaged = if size == 0 { is_needed } else { size < used_bytes(&file) };
        if is_damaged {
            return Err(Error::config(format!(
                "{} is missing or cut short: run `kijabi down` and start kijabi again; images are \
                 fetched anew and volumes stay",
                file.display()
            )));
        }
    }
    Ok(())
}

/// How long a bbolt file is at least: the page size times the page count in its first page.
fn used_bytes(file: &Path) -> u64 {
    let (mut page_size, mut pages) = ([0; 4], [0; 8]);
    let read = File::open(file).and_then(|file| {
        file.read_exact_at(&mut page_size, 24)?;
        file.read_exact_at(&mut pages, 56)
    });
    let used = u64::from(u32::from_ne_bytes(page_size)).saturating_mul(u64::from_ne_bytes(pages));
    if read.is_ok() { used } else { u64::MAX }
}
