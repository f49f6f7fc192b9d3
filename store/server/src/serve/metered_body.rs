//! gRPC bodies that count their messages and bytes for the metrics. A response dropped before its
//! trailers counts as cancelled.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::base::framing::{self, PREFIX_BYTES};
use crate::service::meter::Meter;
use crate::telemetry::metrics::rpc::{Call, MethodMetrics};

/// Finds message boundaries in a body, however it is chunked.
#[derive(Debug, Default)]
struct MessageCounter {
    prefix: [u8; PREFIX_BYTES],
    prefix_bytes: usize,
    remaining: usize,
}

/// The body of a request.
pub(super) struct MeteredRequest<B> {
    inner: B,
    counter: MessageCounter,
    method: Arc<MethodMetrics>,
    meter: Option<Arc<Meter>>,
}

/// The body of a response.
pub(super) struct MeteredResponse {
    inner: Body,
    counter: MessageCounter,
    call: Call,
    meter: Option<Arc<Meter>>,
}

// === impl MessageCounter ===

impl MessageCounter {
    /// Returns the number of messages that start in `bytes`, and of payload bytes.
    fn count(&mut self, mut bytes: &[u8]) -> (u64, u64) {
        let (mut messages, mut payload) = (0, 0);
        while !bytes.is_empty() {
            if self.remaining > 0 {
                let consumed = self.remaining.min(bytes.len());
                self.remaining -= consumed;
                payload += consumed as u64;
                bytes = &bytes[consumed..];
                continue;
            }
            let consumed = (self.prefix.len() - self.prefix_bytes).min(bytes.len());
            self.prefix[self.prefix_bytes..self.prefix_bytes + consumed]
                .copy_from_slice(&bytes[..consumed]);
            self.prefix_bytes += consumed;
            bytes = &bytes[consumed..];
            if self.prefix_bytes == self.prefix.len() {
                self.remaining = framing::message_bytes(self.prefix);
                self.prefix_bytes = 0;
                messages += 1;
            }
        }
        (messages, payload)
    }
}

// === impl MeteredRequest ===

impl<B> MeteredRequest<B> {
    pub(super) fn new(inner: B, method: Arc<MethodMetrics>, meter: Option<Arc<Meter>>) -> Self {
        Self { inner, counter: MessageCounter::default(), method, meter }
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for MeteredRequest<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let (messages, bytes) = this.counter.count(data);
            this.method.received(messages, bytes);
            this.meter.iter().for_each(|it| it.received(messages, bytes));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

// === impl MeteredResponse ===

impl MeteredResponse {
    pub(super) fn new(inner: Body, call: Call, meter: Option<Arc<Meter>>) -> Self {
        Self { inner, counter: MessageCounter::default(), call, meter }
    }
}

impl HttpBody for MeteredResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    let (messages, bytes) = this.counter.count(data);
                    this.call.method().sent(messages, bytes);
                    this.meter.iter().for_each(|it| it.sent(bytes));
                } else if let Some(trailers) = frame.trailers_ref() {
                    this.call.end(grpc_status(trailers).unwrap_or(Code::Ok));
                    note_refusal(this.meter.as_deref(), trailers);
                }
            }
            Some(Err(status)) => this.call.end(status.code()),
            None => this.call.end(Code::Ok),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Tells the meter of an error in headers or trailers.
pub(super) fn note_refusal(meter: Option<&Meter>, headers: &HeaderMap) {
    if let Some(meter) = meter
        && grpc_status(headers).is_some_and(|code| code != Code::Ok)
        && let Some(status) = Status::from_header_map(headers)
    {
        meter.refused(&status);
    }
}

/// The `grpc-status` in headers or trailers.
pub(super) fn grpc_status(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_for_any_chunk_size() {
        let mut body = Vec::new();
        for length in [0_u8, 3, 200] {
            body.extend([0, 0, 0, 0, length]);
            body.extend(vec![7; usize::from(length)]);
        }
        for chunk in [1, 2, 5, 7, 64, 1000] {
            let mut counter = MessageCounter::default();
            let (mut messages, mut payload) = (0, 0);
            for bytes in body.chunks(chunk) {
                let (more, bytes) = counter.count(bytes);
                messages += more;
                payload += bytes;
            }
            assert_eq!((messages, payload), (3, 203), "pieces of {chunk}");
        }
    }
}
