//! Decodes the records of one etcd WAL segment and verifies the rolling CRC.
//!
//! Segments are preallocated, so zeros mark the end. A CRC mismatch counts as a torn write only in
//! the last segment, and only if a whole sector of the record is zero.

use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use bytes::Bytes;
use kijabi_proto::etcdstorage;
use kijabi_store_base::limits::ETCD_LOG_RECORD_BYTES_MAX;
use prost::Message as _;

use super::EtcdWalError;

/// The type of a WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordType {
    Entry,
    /// Raft's `HardState`: term, vote and commit index.
    State,
    /// The member id and cluster id.
    Metadata,
    /// The index and term of a snapshot.
    Snapshot,
}

/// etcd's `walpb.Snapshot`: the last entry that the snapshot covers.
#[derive(prost::Message)]
pub(super) struct WalSnapshot {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
}

#[derive(Debug)]
pub(super) struct Record {
    pub(super) kind: RecordType,
    pub(super) data: Bytes,
    /// File offset of `data`.
    pub(super) data_offset: u64,
}

pub(super) struct Records<'a> {
    path: &'a Path,
    reader: BufReader<&'a File>,
    bytes: u64,
    offset: u64,
    crc: u32,
    is_last: bool,
    torn: Option<u64>,
}

const LENGTH_BYTES: u64 = 8;
const SECTOR_BYTES: u64 = 512;

/// etcd's record type numbers.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

// === impl Records ===

impl<'a> Records<'a> {
    /// `crc` is the rolling CRC at the end of the previous segment.
    pub(super) fn new(
        path: &'a Path,
        file: &'a File,
        crc: u32,
        is_last: bool,
    ) -> Result<Self, EtcdWalError> {
        let failed = |source| EtcdWalError::Io { path: path.to_owned(), source };
        let bytes = file.metadata().map_err(failed)?.len();
        let reader = BufReader::with_capacity(64 << 10, file);
        Ok(Self { path, reader, bytes, offset: 0, crc, is_last, torn: None })
    }

    pub(super) fn crc(&self) -> u32 {
        self.crc
    }

    /// Offset of a torn final record.
    pub(super) fn torn(&self) -> Option<u64> {
        self.torn
    }

    /// The next record; none at the end.
    pub(super) fn next(&mut self) -> Result<Option<Record>, EtcdWalError> {
        loop {
            let Some((framed, length)) = self.read_frame()? else { return Ok(None) };
            let Ok(record) = etcdstorage::Record::decode(framed.slice(..length)) else {
                return self.torn_or_corrupt(&framed, "broken record");
            };
            let data_offset = self.data_offset(&framed, &record.data);
            if record.r#type == CRC {
                // After a purge, the oldest segment starts partway through the rolling CRC.
                if self.crc != 0 && self.crc != record.crc {
                    return Err(self.corrupt("wrong checksum of the files before"));
                }
                self.crc = record.crc;
            } else {
                let crc = crc32c::crc32c_append(self.crc, &record.data);
                if crc != record.crc {
                    return self.torn_or_corrupt(&framed, "wrong checksum");
                }
                self.crc = crc;
            }
            self.offset += LENGTH_BYTES + framed.len() as u64;
            let kind = match record.r#type {
                ENTRY => RecordType::Entry,
                STATE => RecordType::State,
                METADATA => RecordType::Metadata,
                SNAPSHOT => RecordType::Snapshot,
                CRC => continue,
                _ => return Err(self.corrupt("a record of a kind that is not known here")),
            };
            return Ok(Some(Record { kind, data: record.data, data_offset }));
        }
    }

    /// The bytes of the next record with their padding, and the length without it.
    fn read_frame(&mut self) -> Result<Option<(Bytes, usize)>, EtcdWalError> {
        let remaining = self.bytes.saturating_sub(self.offset);
        if remaining < LENGTH_BYTES {
            return if remaining == 0 { Ok(None) } else { self.torn_tail("the file is cut") };
        }
        let mut field = [0; 8];
        self.fill(&mut field)?;
        let field = i64::from_le_bytes(field);
        if field == 0 {
            return Ok(None);
        }
        let length = field.cast_unsigned() & !(0xff << 56);
        let padding = if field < 0 { (field.cast_unsigned() >> 56) & 0x7 } else { 0 };
        if length > remaining - LENGTH_BYTES || length + padding > remaining - LENGTH_BYTES {
            return self.torn_tail("a record reaches behind the end of the file");
        }
        if length > ETCD_LOG_RECORD_BYTES_MAX {
            return Err(self.corrupt("impossible length of a record"));
        }
        let mut framed = vec![0; (length + padding) as usize];
        self.fill(&mut framed)?;
        Ok(Some((framed.into(), length as usize)))
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), EtcdWalError> {
        let path = self.path;
        let filled = self.reader.read_exact(buffer);
        filled.map_err(|source: io::Error| EtcdWalError::Io { path: path.to_owned(), source })
    }

    /// Only the last segment may end within a record, which was then never acknowledged.
    fn torn_tail<T>(&mut self, what: &'static str) -> Result<Option<T>, EtcdWalError> {
        if !self.is_last {
            return Err(self.corrupt(what));
        }
        self.torn = Some(self.offset);
        Ok(None)
    }

    fn torn_or_corrupt<T>(
        &mut self,
        framed: &[u8],
        what: &'static str,
    ) -> Result<Option<T>, EtcdWalError> {
        let start = self.offset + LENGTH_BYTES;
        let mut rest = framed;
        let mut at = start;
        while self.is_last && !rest.is_empty() {
            let sector = (SECTOR_BYTES - at % SECTOR_BYTES).min(rest.len() as u64);
            let (chunk, after) = rest.split_at(sector as usize);
            if chunk.iter().all(|byte| *byte == 0) {
                return if self.only_zeros_remain()? {
                    self.torn_tail(what)
                } else {
                    Err(self.corrupt(what))
                };
            }
            rest = after;
            at += sector;
        }
        Err(self.corrupt(what))
    }

    /// Whether only zeros remain. A record followed by others was once complete, so it is corrupt
    /// and not torn.
    fn only_zeros_remain(&mut self) -> Result<bool, EtcdWalError> {
        let mut buffer = [0; 4096];
        loop {
            match self.reader.read(&mut buffer) {
                Ok(0) => return Ok(true),
                Ok(read) if buffer[..read].iter().any(|byte| *byte != 0) => return Ok(false),
                Ok(_) => {}
                Err(source) => {
                    return Err(EtcdWalError::Io { path: self.path.to_owned(), source });
                }
            }
        }
    }

    /// File offset of `data`, which is a slice of `framed`.
    fn data_offset(&self, framed: &Bytes, data: &Bytes) -> u64 {
        let within = (data.as_ptr() as usize).checked_sub(framed.as_ptr() as usize);
        self.offset + LENGTH_BYTES + within.unwrap_or_default() as u64
    }

    fn corrupt(&self, what: &'static str) -> EtcdWalError {
        EtcdWalError::Corrupt { path: self.path.to_owned(), offset: self.offset, what }
    }
}
