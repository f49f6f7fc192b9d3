//! File access in the PKI directory. Writes are atomic, owner-only, and serialised by a lock.

use std::fmt::Write as _;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use super::PkiError;

/// No certificate, key or kubeconfig is larger.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn create_directory(dir: &Path) -> Result<(), PkiError> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|e| failed(dir, e))
}

/// A directory lock, held until dropped.
#[derive(Debug)]
pub(super) struct Lock(#[expect(dead_code, reason = "closing the file is the unlocking")] File);

pub(super) fn lock(dir: &Path) -> Result<Lock, PkiError> {
    let path = dir.join(".lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(|e| failed(&path, e))?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)
        .map_err(|e| failed(&path, e.into()))?;
    Ok(Lock(file))
}

/// The text of a file, `None` if it is missing or empty.
pub(super) fn read(path: &Path) -> Result<Option<String>, PkiError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(path, error)),
    };
    let mut text = String::new();
    file.take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(|e| failed(path, e))?;
    Ok(Some(text).filter(|text| !text.is_empty()))
}

/// The text of a file that must be there.
pub(super) fn require(path: &Path) -> Result<String, PkiError> {
    let why = || "it is missing or empty".to_owned();
    read(path)?.ok_or_else(|| PkiError::Content { path: path.to_owned(), why: why() })
}

/// Atomically writes a file that only its owner can read.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), PkiError> {
    kijabi_files::replace(path, bytes, 0o600).map_err(|e| failed(path, e))
}

/// Renames a file within its directory, durably.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), PkiError> {
    std::fs::rename(from, to).map_err(|e| failed(to, e))?;
    let parent = to.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(|e| failed(parent, e))
}

/// A readable file stem, without path separators, for the certificate of `who`.
pub(super) fn stem_of(what: &str, who: &str) -> String {
    let mut stem = format!("{what}-");
    for byte in who.bytes() {
        match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'-' => stem.push(char::from(byte)),
            other => write!(stem, "_{other:02x}").expect("a String takes all"),
        }
    }
    stem
}

fn failed(path: &Path, source: std::io::Error) -> PkiError {
    PkiError::File { path: path.to_owned(), source }
}
