//! Encodes the answer to a resolved plan piece by piece: one message for Range, many for RangeStream.
//!
//! A stored record is the encoded key-value pair of the answer, and the plan knows its size. So the
//! length that stands before a message is known without reading a value.

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body::Frame;
use http_body_util::StreamBody;
use kijabi_machine::state::StateView;
use kijabi_machine::{Error as MachineError, RangePlan};
use kijabi_proto::etcdserverpb::{RangeResponse, ResponseHeader};
use prost::Message as _;
use prost::encoding::{encode_varint, encoded_len_varint};
use tonic::Status;
use tonic::body::Body;

use crate::error::Error;
use crate::framing;

/// Rows read at once for a piece, and for a whole answer, whose records are known to be small.
const PIECE_ROWS_AT_ONCE: usize = 64;
const WHOLE_ROWS_AT_ONCE: usize = 256;
/// Keys of a streamed range's first chunk, etcd's.
const FIRST_CHUNK_KEYS: usize = 10;
/// The tags of `RangeResponse.kvs` and `RangeStreamResponse.range_response`.
const KVS_TAG: u8 = 0x12;
const CHUNK_TAG: u8 = 0x0a;
/// Room for what a message has besides its keys.
const ENVELOPE_BYTES: usize = 96;

/// Which messages an answer consists of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Single,
    /// Chunks of about so many bytes. Only the last has the header, the count and `more`.
    Chunks(usize),
}

/// How far an answer has been encoded.
pub(super) struct Cursor {
    plan: RangePlan,
    header: ResponseHeader,
    form: Form,
    /// The rows of the answer, the next one, and the first one after the present message.
    rows: usize,
    next: usize,
    message_end: usize,
    /// Keys of the next message.
    keys: usize,
}

impl Cursor {
    pub(super) fn new(plan: RangePlan, header: ResponseHeader, form: Form) -> Self {
        let rows = plan.row_count().min(plan.limit().unwrap_or(usize::MAX));
        let keys = if form == Form::Single { rows } else { FIRST_CHUNK_KEYS };
        Self { plan, header, form, rows, next: 0, message_end: 0, keys }
    }

    /// Whether the last piece has been read. Even an empty answer has one.
    pub(super) fn is_done(&self) -> bool {
        self.next == self.rows
    }

    /// The next piece: rows of at most `bytes_max` together, or a single larger one.
    pub(super) fn piece(&mut self, view: &dyn StateView, bytes_max: u64) -> Result<Bytes, Error> {
        self.read(view, bytes_max, PIECE_ROWS_AT_ONCE)
    }

    /// A [`Form::Single`] answer in one buffer, with the status behind it.
    pub(super) fn whole(mut self, view: &dyn StateView) -> Result<Body, Error> {
        let message = self.read(view, u64::MAX, WHOLE_ROWS_AT_ONCE)?;
        let frames = [Ok(Frame::data(message)), framing::trailers(Status::ok(""))];
        Ok(Body::new(StreamBody::new(futures::stream::iter(frames))))
    }

    fn read(
        &mut self,
        view: &dyn StateView,
        bytes_max: u64,
        at_once: usize,
    ) -> Result<Bytes, Error> {
        let begins = self.next == self.message_end;
        if begins {
            self.message_end = self.rows.min(self.next.saturating_add(self.keys));
        }
        let (mut end, mut bytes) = (self.next, 0);
        for size in self.plan.wire_sizes(self.next..self.message_end) {
            if bytes > 0 && bytes + size > bytes_max {
                break;
            }
            (end, bytes) = (end + 1, bytes + size);
        }
        let mut piece = BytesMut::with_capacity(bytes as usize + ENVELOPE_BYTES);
        if begins {
            self.begin_message(&mut piece)?;
        }
        let expected = piece.len() + bytes as usize;
        for from in (self.next..end).step_by(at_once) {
            let part = from..end.min(from + at_once);
            self.plan.visit_part(part, view, |record| put_record(&mut piece, record))?;
        }
        if piece.len() != expected {
            return Err(wrong_length());
        }
        self.next = end;
        if self.is_done() {
            self.suffix().encode_raw(&mut piece);
        }
        Ok(piece.freeze())
    }

    fn begin_message(&mut self, piece: &mut BytesMut) -> Result<(), Error> {
        let is_last = self.message_end == self.rows;
        let prefix = RangeResponse { header: is_last.then_some(self.header), ..Default::default() };
        let around = if is_last { prefix.encoded_len() + self.suffix().encoded_len() } else { 0 };
        let length = around as u64 + self.plan.wire_sizes(self.next..self.message_end).sum::<u64>();
        let mut field = Vec::new();
        if let Form::Chunks(bytes_target) = self.form {
            field.push(CHUNK_TAG);
            encode_varint(length, &mut field);
            self.keys = next_chunk_keys(self.keys, length as usize, bytes_target);
        }
        // gRPC has four bytes for it.
        let length = u32::try_from(field.len() as u64 + length);
        piece.put_slice(&framing::prefix(length.map_err(|_| MachineError::AnswerTooLarge)?));
        piece.put_slice(&field);
        prefix.encode_raw(piece);
        Ok(())
    }

    fn suffix(&self) -> RangeResponse {
        let more = self.plan.row_count() > self.rows;
        RangeResponse { more, count: self.plan.count(), ..Default::default() }
    }
}

/// Adds a record as one of `RangeResponse.kvs`.
fn put_record(message: &mut BytesMut, record: &[u8]) {
    // Room is made once for all three.
    message.reserve(1 + encoded_len_varint(record.len() as u64) + record.len());
    message.put_u8(KVS_TAG);
    encode_varint(record.len() as u64, message);
    message.extend_from_slice(record);
}

/// A record is not as long as the index says: the client must not take the answer for whole.
fn wrong_length() -> Error {
    let what = "a record's size is not the one in the index".to_owned();
    let error = kijabi_machine::state::StateError(what);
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
