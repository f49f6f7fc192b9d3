//! Free disk space and disk usage.

use std::path::Path;
use std::{fs, io};

/// Available bytes on the file system of `path`, if it reports a size.
pub fn available(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The total length of the files at or below `path`. Symbolic links are not followed.
pub fn used(path: &Path) -> io::Result<u64> {
    match fs::symlink_metadata(path) {
        Ok(it) if it.is_dir() => fs::read_dir(path)?.map(|entry| used(&entry?.path())).sum(),
        Ok(it) => Ok(it.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_count_with_their_length_and_a_missing_one_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "abc").unwrap();
        assert_eq!(used(dir.path()).unwrap(), 3);
        assert_eq!(used(&dir.path().join("gone")).unwrap(), 0);
    }
}
