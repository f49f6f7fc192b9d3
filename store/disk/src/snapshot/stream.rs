//! The wire format of a snapshot: a stream of checksummed chunks.
//!
//! ```text
//! "KIJABISN" version:u32 crc:u32 { length:u32 crc:u32 { table:u8 klen:u32 vlen:u32 key value }* }* 8:u32 crc:u32 pairs:u64
//! ```
//!
//! Integers are little-endian. The CRC is rolling, so missing, repeated or reordered chunks are
//! detected. The last chunk has the pair count, which detects truncation between chunks.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use kijabi_machine::state::{StateBatch, StateError, StateView, Table};
use kijabi_store_base::limits::SNAPSHOT_CHUNK_BYTES;

use crate::state::State;

const MAGIC: &[u8; 8] = b"KIJABISN";
const VERSION: u32 = 1;
/// A chunk is flushed once full, so it can overshoot by one large pair.
const CHUNK_BYTES_MAX: usize = SNAPSHOT_CHUNK_BYTES + (64 << 20);
const COUNT_BYTES: usize = 8;
/// Chunk types, stored in the first byte.
const PAIRS: u8 = 1;
const END: u8 = 2;

/// Why a snapshot stream was rejected.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The stream is corrupt or is not a snapshot.
    #[error("snapshot is corrupt at offset {offset}: {what}")]
    Corrupt {
        /// The byte offset in the stream.
        offset: u64,
        /// What is wrong there.
        what: &'static str,
    },
    /// It could not be read.
    #[error("snapshot cannot be read: {0}")]
    Read(#[from] io::Error),
    /// The new state could not be written.
    #[error(transparent)]
    State(#[from] StateError),
}

/// Streams a consistent view of the state to `sink`, until `sink` breaks.
pub fn send(
    state: &State,
    sink: &mut dyn FnMut(Bytes) -> ControlFlow<()>,
) -> Result<(), StateError> {
    let (view, mut encoder) = (state.view(), Encoder::default());
    while encoder.next_chunk(&view)?.is_some_and(|chunk| sink(chunk).is_continue()) {}
    Ok(())
}

/// Encodes a view chunk by chunk. It holds no iterator in between, so a slow receiver pins no files.
#[derive(Debug, Default)]
pub struct Encoder {
    stage: Stage,
    crc: u32,
    pairs: u64,
    /// The next row: an index into [`Table::ALL`], and the lowest key that it can have.
    table: usize,
    from: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Header,
    Pairs,
    Done,
}

impl Encoder {
    /// The next bytes of the stream; `None` after its end. All calls must pass the same view.
    pub fn next_chunk(&mut self, view: &dyn StateView) -> Result<Option<Bytes>, StateError> {
        match self.stage {
            Stage::Header => {
                let header = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
                (self.stage, self.crc) = (Stage::Pairs, crc32c::crc32c(&header));
                Ok(Some([&header[..], &self.crc.to_le_bytes()].concat().into()))
            }
            Stage::Pairs => {
                let mut chunk = self.next_pairs(view)?;
                if chunk.len() == 1 {
                    chunk = [&[END][..], &self.pairs.to_le_bytes()].concat();
                    self.stage = Stage::Done;
                }
                Ok(Some(frame_chunk(&mut self.crc, &chunk)))
            }
            Stage::Done => Ok(None),
        }
    }

    fn next_pairs(&mut self, view: &dyn StateView) -> Result<Vec<u8>, StateError> {
        let mut chunk = vec![PAIRS];
        while let Some(&table) = Table::ALL.get(self.table) {
            let from = std::mem::take(&mut self.from);
            view.scan(table, &from, None, &mut |key, value| {
                self.pairs += 1;
                chunk.push(table_id(table));
                chunk.extend_from_slice(&(key.len() as u32).to_le_bytes());
                chunk.extend_from_slice(&(value.len() as u32).to_le_bytes());
                chunk.extend_from_slice(key);
                chunk.extend_from_slice(value);
                if chunk.len() < SNAPSHOT_CHUNK_BYTES {
                    return ControlFlow::Continue(());
                }
                self.from = [key, &[0]].concat();
                ControlFlow::Break(())
            })?;
            if chunk.len() >= SNAPSHOT_CHUNK_BYTES {
                break;
            }
            self.table += 1;
        }
        Ok(chunk)
    }
}

fn frame_chunk(crc: &mut u32, chunk: &[u8]) -> Bytes {
    let length = (chunk.len() as u32).to_le_bytes();
    *crc = crc32c::crc32c_append(crc32c::crc32c_append(*crc, &length), chunk);
    let mut out = Vec::with_capacity(8 + chunk.len());
    out.extend_from_slice(&length);
    out.extend_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(chunk);
    out.into()
}

/// Receives a stream into a new state at `path`, verified and durable. A restart removes whatever a
/// failure leaves there.
pub fn receive(reader: &mut dyn Read, path: &Path) -> Result<State, StreamError> {
    let state = State::open(path)?;
    fill(reader, &state)?;
    state.flush()?;
    Ok(state)
}

/// Writes a stream into an empty state, and verifies it.
pub(super) fn fill(reader: &mut dyn Read, state: &State) -> Result<(), StreamError> {
    read(reader, &mut |batch| state.write(&batch))
}

/// Verifies a stream and discards its data.
pub fn verify(reader: &mut dyn Read) -> Result<(), StreamError> {
    read(reader, &mut |_| Ok(()))
}

fn read(
    reader: &mut dyn Read,
    on_batch: &mut dyn FnMut(StateBatch) -> Result<(), StateError>,
) -> Result<(), StreamError> {
    let mut reader = Reader { reader, offset: 0 };
    let mut header = [0; 16];
    reader.fill(&mut header)?;
    let mut crc = crc32c::crc32c(&header[..12]);
    if !header.starts_with(MAGIC) || read_u32(&header[12..]) != crc {
        return Err(reader.corrupt("not a snapshot"));
    }
    if read_u32(&header[8..]) != VERSION {
        return Err(reader.corrupt("unknown version"));
    }
    let mut pairs = 0;
    loop {
        let mut frame = [0; 8];
        reader.fill(&mut frame)?;
        let length = read_u32(&frame) as usize;
        if length == 0 || length > CHUNK_BYTES_MAX {
            return Err(reader.corrupt("impossible chunk length"));
        }
        // Grow the buffer as data arrives, so that a forged length cannot force an allocation.
        let mut chunk = Vec::new();
        reader.reader.take(length as u64).read_to_end(&mut chunk)?;
        if chunk.len() < length {
            return Err(reader.corrupt("the stream ends too early"));
        }
        crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, &frame[..4]), &chunk);
        if read_u32(&frame[4..]) != crc {
            return Err(reader.corrupt("wrong checksum"));
        }
        reader.offset += length as u64;
        match chunk[0] {
            PAIRS => {
                let batch = parse(&Bytes::from(chunk).slice(1..))
                    .ok_or_else(|| reader.corrupt("broken pairs"))?;
                pairs += batch.ops.len() as u64;
                on_batch(batch)?;
            }
            END if chunk.len() == 1 + COUNT_BYTES && chunk[1..] == pairs.to_le_bytes() => {
                return Ok(());
            }
            _ => return Err(reader.corrupt("pairs are missing")),
        }
    }
}

struct Reader<'a> {
    reader: &'a mut dyn Read,
    offset: u64,
}

impl Reader<'_> {
    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), StreamError> {
        match self.reader.read_exact(buffer) {
            Ok(()) => {
                self.offset += buffer.len() as u64;
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(self.corrupt("the stream ends too early"))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn corrupt(&self, what: &'static str) -> StreamError {
        StreamError::Corrupt { offset: self.offset, what }
    }
}

fn parse(chunk: &Bytes) -> Option<StateBatch> {
    let mut batch = StateBatch::default();
    let mut at = 0;
    while at < chunk.len() {
        let table = table_from_id(*chunk.get(at)?)?;
        let key_bytes = read_u32(chunk.get(at + 1..at + 5)?) as usize;
        let value_bytes = read_u32(chunk.get(at + 5..at + 9)?) as usize;
        let key = chunk.get(at + 9..at + 9 + key_bytes)?.to_vec();
        at += 9 + key_bytes;
        chunk.get(at..at + value_bytes)?;
        batch.put(table, key, chunk.slice(at..at + value_bytes));
        at += value_bytes;
    }
    Some(batch)
}

fn read_u32(bytes: &[u8]) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[..4]);
    u32::from_le_bytes(number)
}

fn table_id(table: Table) -> u8 {
    match table {
        Table::Key => 1,
        Table::Meta => 2,
        Table::Lease => 3,
        Table::Cluster => 4,
    }
}

fn table_from_id(id: u8) -> Option<Table> {
    Table::ALL.into_iter().find(|table| table_id(*table) == id)
}
