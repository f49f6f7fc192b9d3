//! A check of RocksDB's record logs, the MANIFEST and the WAL, before RocksDB reads them.
//!
//! Where one flipped bit gives a record the type that recycled logs use, RocksDB 11.8 neither
//! reports nor skips it, and reads it again for ever. No database here recycles logs.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

/// No record crosses the end of a block.
const BLOCK_BYTES: u64 = 32 << 10;
/// A checksum, the length and the type.
const HEADER_BYTES: usize = 7;

/// The damaged log in the database at `directory`, if there is one. Other damage, and files that
/// cannot be read, are left for RocksDB to report.
pub fn find_damage(directory: &Path) -> Option<PathBuf> {
    let manifest = std::fs::read_to_string(directory.join("CURRENT")).ok()?;
    let files = std::fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    files
        .filter(|path| {
            path.file_name() == Some(manifest.trim_end().as_ref())
                || path.extension() == Some("log".as_ref())
        })
        .find(|path| has_recycled_record(path).unwrap_or(false))
}

fn has_recycled_record(path: &Path) -> io::Result<bool> {
    let (mut file, mut block) = (File::open(path)?, Vec::new());
    while file.by_ref().take(BLOCK_BYTES).read_to_end(&mut block)? > 0 {
        let mut rest = &block[..];
        while let Some(([_, _, _, _, low, high, kind], body)) =
            rest.split_first_chunk::<HEADER_BYTES>()
        {
            let length = usize::from(u16::from_le_bytes([*low, *high]));
            match kind {
                5..=8 | 11 | 131 => return Ok(true),
                // Padding or preallocated space.
                0 if length == 0 => break,
                _ => rest = body.get(length..).unwrap_or_default(),
            }
        }
        block.clear();
    }
    Ok(false)
}
