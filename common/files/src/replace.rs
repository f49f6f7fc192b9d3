//! Replaces a file atomically and durably.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use tempfile::{Builder, NamedTempFile};

use crate::remove::split;

/// Gives `path` this content, and `mode` less the umask. After a power cut it has the old content or
/// the new, and the new once this has returned.
///
/// A crash may leave `.NAME.RANDOM.part`.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let prefix = OsString::from_iter([".".as_ref(), split(path)?.1, ".".as_ref()]);
    let partial = Partial::with(Builder::new().prefix(&prefix), path, mode)?;
    partial.file().write_all(content)?;
    partial.persist()
}

/// A file that gets its name only once it is complete. Dropping it removes it.
#[derive(Debug)]
pub struct Partial {
    file: NamedTempFile,
    to: PathBuf,
}

impl Partial {
    /// Creates `NAME.part`, which only its owner can read. It is for large files: the name is fixed,
    /// as in etcdctl, so that killed commands leave only one.
    pub fn private(to: &Path) -> io::Result<Self> {
        let name = split(to)?.1;
        // Whoever could open a leftover, or has put a link there, would get the new content. If it
        // stays, creating the file fails.
        let _ = std::fs::remove_file(to.with_added_extension("part"));
        Self::with(Builder::new().prefix(name).rand_bytes(0), to, 0o600)
    }

    fn with<'a>(name: &mut Builder<'a, 'a>, to: &Path, mode: u32) -> io::Result<Self> {
        // tempfile's own opening would wrap the error, and callers tell a full disk by its number.
        let open = |path: &Path| {
            File::options().read(true).write(true).create_new(true).mode(mode).open(path)
        };
        let file = name.suffix(".part").make_in(split(to)?.0, open)?;
        Ok(Self { file, to: to.to_owned() })
    }

    /// The open file.
    pub fn file(&self) -> &File {
        self.file.as_file()
    }

    /// Its temporary path.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Gives it its name. Both the content and the name are durable when this returns.
    pub fn persist(self) -> io::Result<()> {
        self.file().sync_all()?;
        self.file.persist(&self.to)?;
        File::open(split(&self.to)?.0)?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn a_file_gets_the_new_mode_and_a_failure_leaves_nothing() {
        let root = tempfile::tempdir().unwrap();
        let [file, directory] = ["file", "dir"].map(|it| root.path().join(it));
        replace(&file, b"old", 0o644).unwrap();
        replace(&file, b"new", 0o600).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"new");
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        std::fs::create_dir(&directory).unwrap();
        replace(&directory, b"new", 0o600).unwrap_err();
        assert_eq!(root.path().read_dir().unwrap().count(), 2);
    }

    #[test]
    fn a_large_file_is_private_from_the_start_and_not_written_through_a_leftover() {
        let root = tempfile::tempdir().unwrap();
        let [file, other] = ["file.db", "other"].map(|it| root.path().join(it));
        symlink(&other, root.path().join("file.db.part")).unwrap();
        let partial = Partial::private(&file).unwrap();
        assert_eq!(partial.path().symlink_metadata().unwrap().mode(), 0o100_600);
        partial.file().write_all(b"new").unwrap();
        partial.persist().unwrap();
        drop(Partial::private(&file).unwrap());
        assert_eq!(std::fs::read(&file).unwrap(), b"new");
        assert_eq!(root.path().read_dir().unwrap().count(), 1);
    }
}
