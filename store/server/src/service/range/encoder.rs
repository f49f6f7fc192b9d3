//! Incrementally encodes the response for a range plan: one message for Range, many for
//! RangeStream.
//!
//! A stored record is the response's encoded `KeyValue`, and the plan knows its size. So length
//! prefixes can be written without reading any value.

use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use kijabi_machine::state::{StateView, is_large};
use kijabi_machine::{Error as MachineError, RangePlan};
use kijabi_proto::etcdserverpb::{RangeResponse, ResponseHeader};
use prost::Message as _;
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::base::error::Error;
use crate::base::framing;

/// Bounds the bookkeeping for a block of tiny records.
const BLOCK_ROWS_MAX: usize = 1 << 17;
/// Keys in the first RangeStream chunk, as in etcd.
const FIRST_CHUNK_KEYS: usize = 10;
/// The tags of `RangeResponse.kvs` and `RangeStreamResponse.range_response`.
pub(super) const KVS_TAG: u8 = 0x12;
const CHUNK_TAG: u8 = 0x0a;

/// How the keys are divided into messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Single,
    /// Chunks of about this many bytes. Only the last has the header, the count and `more`.
    Chunks(usize),
    /// Fields with this tag inside a message. The count and `more` follow those of a range.
    Fields(u8),
}

/// Encodes a response in blocks.
pub(super) struct RangeEncoder {
    plan: Arc<RangePlan>,
    header: ResponseHeader,
    format: Framing,
    /// The total rows, the next row, and the first row after the current message.
    rows: usize,
    next: usize,
    message_end: usize,
    /// Keys of the next message.
    keys: usize,
}

/// A block whose records are still to be read. Blocks can be read in any order.
pub(super) struct UnreadBlock {
    plan: Arc<RangePlan>,
    tag: u8,
    rows: Range<usize>,
    /// The length of the encoded rows.
    bytes: usize,
    /// Consecutive rows, each after the prefix of the message that they begin, if any.
    runs: Vec<(Vec<u8>, Range<usize>)>,
    suffix: Vec<u8>,
}

// === impl RangeEncoder ===

impl RangeEncoder {
    pub(super) fn new(plan: RangePlan, header: ResponseHeader, format: Framing) -> Self {
        let rows = plan.row_count().min(plan.limit().unwrap_or(usize::MAX));
        let keys = if matches!(format, Framing::Chunks(_)) { FIRST_CHUNK_KEYS } else { rows };
        Self { plan: Arc::new(plan), header, format, rows, next: 0, message_end: 0, keys }
    }

    /// Whether the last block has been taken. Even an empty response has one.
    pub(super) fn is_done(&self) -> bool {
        self.next == self.rows
    }

    /// Bytes of the next rows, up to `bytes_max`, that are worth reading together. Large records
    /// share no backend blocks, so they weigh more.
    pub(super) fn readahead_bytes(&self, bytes_max: u64) -> u64 {
        let mut weight = 0;
        let sizes = self.plan.wire_sizes(self.next..self.rows).take(BLOCK_ROWS_MAX);
        sizes
            .take_while(|size| {
                weight += if is_large(*size) { size * 64 } else { *size };
                weight <= bytes_max
            })
            .sum()
    }

    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    /// Bytes of the keys and what follows them.
    pub(super) fn fields_bytes(&self) -> u64 {
        self.plan.wire_bytes().unwrap_or(0) + self.suffix().encoded_len() as u64
    }

    fn tag(&self) -> u8 {
        if let Framing::Fields(tag) = self.format { tag } else { KVS_TAG }
    }

    /// Takes the next rows, up to `bytes_max` in total, or a single larger one.
    pub(super) fn next_block(&mut self, bytes_max: u64) -> Result<UnreadBlock, Error> {
        let (first, mut end, mut bytes) = (self.next, self.next, 0);
        for size in self.plan.wire_sizes(first..self.rows) {
            if bytes > 0 && bytes + size > bytes_max {
                break;
            }
            (end, bytes) = (end + 1, bytes + size);
        }
        let mut runs = Vec::new();
        while runs.is_empty() || self.next < end {
            let mut prefix = Vec::new();
            if self.next == self.message_end {
                self.message_end = self.rows.min(self.next.saturating_add(self.keys));
                self.begin_message(&mut prefix)?;
            }
            let up_to = self.message_end.min(end);
            runs.push((prefix, self.next..up_to));
            self.next = up_to;
        }
        let suffix = if self.is_done() { self.suffix().encode_to_vec() } else { Vec::new() };
        let (plan, bytes) = (Arc::clone(&self.plan), bytes as usize);
        Ok(UnreadBlock { plan, tag: self.tag(), rows: first..end, bytes, runs, suffix })
    }

    fn begin_message(&mut self, block: &mut Vec<u8>) -> Result<(), Error> {
        if matches!(self.format, Framing::Fields(_)) {
            return Ok(());
        }
        let is_last = self.message_end == self.rows;
        let prefix = RangeResponse { header: is_last.then_some(self.header), ..Default::default() };
        let overhead = if is_last { prefix.encoded_len() + self.suffix().encoded_len() } else { 0 };
        let keys_bytes = match self.plan.wire_bytes() {
            Some(all) if self.format == Framing::Single => all,
            _ => self.plan.wire_sizes(self.next..self.message_end).sum(),
        };
        let length = overhead as u64 + keys_bytes;
        let mut field = Vec::new();
        if let Framing::Chunks(bytes_target) = self.format {
            field.push(CHUNK_TAG);
            encode_varint(length, &mut field);
            self.keys = next_chunk_keys(self.keys, length as usize, bytes_target);
        }
        // gRPC's length prefix has 32 bits.
        let length = u32::try_from(field.len() as u64 + length);
        block.put_slice(&framing::prefix(length.map_err(|_| MachineError::AnswerTooLarge)?));
        block.put_slice(&field);
        prefix.encode_raw(block);
        Ok(())
    }

    fn suffix(&self) -> RangeResponse {
        if self.tag() != KVS_TAG {
            return RangeResponse::default();
        }
        let more = self.plan.row_count() > self.rows;
        RangeResponse { more, count: self.plan.count(), ..Default::default() }
    }
}

// === impl UnreadBlock ===

impl UnreadBlock {
    pub(super) fn read(self, view: &dyn StateView) -> Result<Bytes, Error> {
        // The framing first, with a gap for each record.
        let prefixes: usize = self.runs.iter().map(|(prefix, _)| prefix.len()).sum();
        let mut block = BytesMut::with_capacity(prefixes + self.bytes + self.suffix.len());
        let mut gaps = Vec::with_capacity(self.rows.len());
        for (prefix, rows) in self.runs {
            block.put_slice(&prefix);
            let mut length = block.len();
            for size in self.plan.wire_sizes(rows) {
                gaps.push(length..length + size as usize);
                length += size as usize;
            }
            block.resize(length, 0);
        }
        block.put_slice(&self.suffix);
        let mut fit = true;
        self.plan.visit_unordered(self.rows, view, |index, record| {
            fit &= put_record(&mut block[gaps[index].clone()], self.tag, record);
        })?;
        if fit { Ok(block.freeze()) } else { Err(wrong_length()) }
    }
}

/// Writes a record as a field, if that fills the gap.
fn put_record(mut gap: &mut [u8], tag: u8, record: &[u8]) -> bool {
    let fits = gap.len() == 1 + encoded_len_varint(record.len() as u64) + record.len();
    if fits {
        gap.put_u8(tag);
        encode_varint(record.len() as u64, &mut gap);
        gap.copy_from_slice(record);
    }
    fits
}

/// A record's size differs from the index; the client must not mistake the response for complete.
fn wrong_length() -> Error {
    let message = "a record's size is not the one in the index".to_owned();
    let error = kijabi_machine::state::StateError(message);
    tracing::error!(%error, "a range could not be answered");
    Error::Machine(error.into())
}

/// Twice as many keys after a small chunk, half after a large one.
fn next_chunk_keys(keys: usize, bytes: usize, bytes_target: usize) -> usize {
    if bytes < bytes_target / 2 {
        keys.saturating_mul(2)
    } else if bytes > bytes_target.saturating_mul(2) {
        (keys / 2).max(1)
    } else {
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_grow_and_shrink_towards_the_target() {
        assert_eq!(next_chunk_keys(10, 49, 100), 20);
        assert_eq!(next_chunk_keys(10, 50, 100), 10);
        assert_eq!(next_chunk_keys(10, 201, 100), 5);
        assert_eq!(next_chunk_keys(1, 201, 100), 1);
    }
}
