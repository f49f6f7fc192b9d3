//! A file outside of the log that says where its last sync ended.
//!
//! A segment that was removed, cut or zeroed looks like one that was never written; the mark tells
//! them apart. It is written before anything is acknowledged, but never synced: after a power cut
//! it may be old, damaged or missing, and then only proves less.

use std::io;
use std::path::Path;

use crate::fault::{Fault, Kind};
use crate::vfs::{Vfs, VfsFile};

const BYTES: usize = 20;

/// A place in the log's files. Unlike an index it only grows, and it covers votes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) sequence: u64,
    pub(super) offset: u64,
}

pub(super) struct Mark(Box<dyn VfsFile>);

impl Mark {
    /// An I/O error is no missing mark: the file may show that the log has lost its end.
    pub(super) fn read(vfs: &dyn Vfs, path: &Path) -> io::Result<Option<Position>> {
        let mut bytes = [0; BYTES];
        match vfs.open(path, false).and_then(|file| file.read_at(0, &mut bytes)) {
            Err(error) if Fault::of_io(&error).kind() == Kind::Io => Err(error),
            read => Ok(read.ok().and_then(|()| Self::decode(bytes))),
        }
    }

    fn decode(bytes: [u8; BYTES]) -> Option<Position> {
        let number = |at: usize| bytes[at..].first_chunk().copied().map(u64::from_le_bytes);
        let position = Position { sequence: number(0)?, offset: number(8)? };
        (bytes == encode(position)).then_some(position)
    }

    pub(super) fn create(vfs: &dyn Vfs, path: &Path, position: Position) -> io::Result<Self> {
        let mark = Self(vfs.open(path, true)?);
        mark.write(position)?;
        Ok(mark)
    }

    pub(super) fn write(&self, position: Position) -> io::Result<()> {
        self.0.write_at(0, &encode(position))
    }
}

fn encode(position: Position) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[..8].copy_from_slice(&position.sequence.to_le_bytes());
    bytes[8..16].copy_from_slice(&position.offset.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..16]);
    bytes[16..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}
