//! Reads the messages and the final status of a gRPC response.
//!
//! A call that fails at once has its status in the headers; otherwise it is in the trailers.

use bytes::{Buf as _, Bytes, BytesMut};
use http::Response;
use http_body_util::BodyExt as _;
use kijabi_store_base::limits::{LARGE_RANGES_MAX, RANGE_WHOLE_BYTES_MAX};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::base::framing::{PREFIX_BYTES, message_bytes, prefix};

/// Bounds the large unary responses being buffered. Buffering does not depend on the client's
/// speed.
static COLLECTING: Semaphore = Semaphore::const_new(LARGE_RANGES_MAX);

/// Adds the gRPC prefix to a message.
pub(super) fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    frame.extend_from_slice(&prefix(u32::try_from(message.len()).unwrap_or(u32::MAX)));
    frame.extend_from_slice(message);
    frame.freeze()
}

/// The messages of a response.
pub(super) struct MessageReader {
    body: Body,
    buffer: BytesMut,
    final_status: Option<Status>,
    deadline: Option<Instant>,
    is_unary: bool,
}

impl MessageReader {
    /// Reads `response` until `deadline`.
    pub(super) fn new(response: Response<Body>, deadline: Option<Instant>, is_unary: bool) -> Self {
        let final_status = Status::from_header_map(response.headers());
        Self {
            body: response.into_body(),
            buffer: BytesMut::new(),
            final_status,
            deadline,
            is_unary,
        }
    }

    /// The next message, `None` after a successful end, or the call's error.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(deadline) = self.deadline else { return self.read().await };
        match tokio::time::timeout_at(deadline, self.read()).await {
            Ok(read) => read,
            Err(_elapsed) => Err(deadline_exceeded()),
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>, Status> {
        let mut permit: Option<SemaphorePermit<'_>> = None;
        loop {
            if let Some(message) = self.take() {
                return Ok(Some(message));
            }
            if let Some(status) = self.final_status.take() {
                return if status.code() == Code::Ok { Ok(None) } else { Err(status) };
            }
            let length = self.buffer.first_chunk().map_or(0, |prefix| message_bytes(*prefix));
            if self.is_unary && permit.is_none() && length as u64 > RANGE_WHOLE_BYTES_MAX {
                permit = COLLECTING.acquire().await.ok();
            }
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
            match frame.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    self.final_status = Status::from_header_map(&trailers);
                }
            }
        }
    }

    fn take(&mut self) -> Option<Bytes> {
        let length = message_bytes(*self.buffer.first_chunk::<PREFIX_BYTES>()?);
        if self.buffer.len() < PREFIX_BYTES + length {
            return None;
        }
        self.buffer.advance(PREFIX_BYTES);
        Some(self.buffer.split_to(length).freeze())
    }
}

/// Go's error for an expired deadline.
pub(super) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}
