//! The bounded send queue of a watch stream, which applies backpressure for a slow client.
//!
//! Responses are encoded only when they are dequeued, so queued events stay shared between
//! watchers.

use std::collections::VecDeque;

use bytes::Bytes;
use kijabi_machine::state::StateError;
use kijabi_store_base::limits::{WATCH_STREAM_BYTES_MAX, WATCH_STREAM_QUEUE_MAX};

use super::respond::PendingResponse;
use crate::hub::chunk::Chunk;

/// Small responses are coalesced up to this size.
const COALESCE_BYTES_MAX: usize = 16 << 10;
/// A larger response is encoded in chunks of about this size.
const CHUNK_BYTES: usize = 128 << 10;

/// The queued responses.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    responses: VecDeque<PendingResponse>,
    /// Their total encoded size.
    bytes: usize,
    /// The rest of the last chunk.
    frames: VecDeque<Bytes>,
}

// === impl Outbox ===

impl Outbox {
    /// Whether more responses may be queued before the client reads.
    pub(super) fn has_room(&self) -> bool {
        self.responses.len() < WATCH_STREAM_QUEUE_MAX && self.bytes < WATCH_STREAM_BYTES_MAX
    }

    /// Queues a response, even beyond the limit.
    pub(super) fn push(&mut self, response: PendingResponse) {
        self.bytes += response.wire_bytes();
        self.responses.push_back(response);
    }

    /// The next frame of the body.
    pub(super) fn pop(&mut self) -> Option<Result<Bytes, StateError>> {
        if let Some(frame) = self.frames.pop_front() {
            return Some(Ok(frame));
        }
        Some(self.next_chunk()?.map(|chunk| chunk.into_frames(&mut self.frames)))
    }

    /// Encodes the oldest response, together with the next ones if they are small, or only its next
    /// chunk if it is large. An error clears the queue.
    fn next_chunk(&mut self) -> Option<Result<Chunk, StateError>> {
        let mut bytes = self.responses.front()?.wire_bytes();
        let mut count = 1;
        for next in self.responses.iter().skip(1) {
            if bytes + next.wire_bytes() > COALESCE_BYTES_MAX {
                break;
            }
            bytes += next.wire_bytes();
            count += 1;
        }
        let mut chunk = Chunk::with_capacity(bytes.min(CHUNK_BYTES + COALESCE_BYTES_MAX));
        for response in self.responses.range_mut(..count) {
            match response.encode(&mut chunk, CHUNK_BYTES) {
                Ok(true) => {}
                Ok(false) => return Some(Ok(chunk)),
                Err(error) => {
                    *self = Self::default();
                    return Some(Err(error));
                }
            }
        }
        self.responses.drain(..count);
        self.bytes -= bytes;
        if self.responses.is_empty() {
            // Release the memory of an idle stream.
            self.responses.shrink_to(4);
        }
        Some(Ok(chunk))
    }
}
