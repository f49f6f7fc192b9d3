//! Converts a JSON request body into protobuf messages, with bounded size.
//!
//! As in etcd, invalid input silently ends a request stream, because the client may still be
//! waiting for responses.

use std::convert::Infallible;

use bytes::{Bytes, BytesMut};
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use kijabi_proto::EtcdError;
use prost_reflect::MessageDescriptor;
use tonic::Status;
use tonic::body::Body;

use super::decode::{self, JsonError};
use super::messages::framed;
use super::scan::{ScanResult, UNEXPECTED_END, ValueFinder};

/// A body of JSON values.
pub(crate) struct JsonBody {
    body: Body,
    buffer: BytesMut,
    is_eof: bool,
    bytes_max: usize,
    descriptor: MessageDescriptor,
}

// === impl JsonBody ===

impl JsonBody {
    /// Reads values of at most `bytes_max` bytes as messages of one type.
    pub(crate) fn new(body: Body, bytes_max: usize, descriptor: MessageDescriptor) -> Self {
        Self { body, buffer: BytesMut::new(), is_eof: false, bytes_max, descriptor }
    }

    /// The next message, encoded; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let mut finder = ValueFinder::default();
        loop {
            match finder.find(&self.buffer, self.is_eof).map_err(Status::invalid_argument)? {
                ScanResult::Value(range) => {
                    let value = self.buffer.split_to(range.end).freeze();
                    return match decode::message(&value[range.start..], &self.descriptor) {
                        Ok(message) => Ok(Some(message)),
                        Err(JsonError::Invalid(text)) => Err(Status::invalid_argument(text)),
                        // Only transactions nest, and this one exceeds the store's depth limit
                        // anyway.
                        Err(JsonError::TooDeep) => Err(EtcdError::TooManyOps.into()),
                    };
                }
                ScanResult::Empty if self.is_eof => return Ok(None),
                ScanResult::Incomplete if self.is_eof => {
                    return Err(Status::invalid_argument(UNEXPECTED_END));
                }
                ScanResult::Empty | ScanResult::Incomplete => self.read_more().await?,
            }
        }
    }

    async fn read_more(&mut self) -> Result<(), Status> {
        let Some(frame) = self.body.frame().await.transpose()? else {
            self.is_eof = true;
            return Ok(());
        };
        let Ok(data) = frame.into_data() else { return Ok(()) };
        // Differs from etcd: there a body may have any size.
        let bytes = self.buffer.len() + data.len();
        if bytes > self.bytes_max {
            let text =
                format!("grpc: received message larger than max ({bytes} vs. {})", self.bytes_max);
            return Err(Status::resource_exhausted(text));
        }
        self.buffer.extend_from_slice(&data);
        Ok(())
    }

    /// Converts all values into a gRPC request body.
    pub(super) fn into_messages(self) -> Body {
        let frames = stream::unfold(Some(self), |body| async {
            let mut body = body?;
            match body.next().await {
                Ok(Some(message)) => Some((data(framed(&message)), Some(body))),
                Ok(None) => None,
                Err(status) => {
                    tracing::debug!(%status, "a stream of requests has ended");
                    None
                }
            }
        });
        Body::new(StreamBody::new(frames))
    }
}

/// A data frame.
#[allow(clippy::unnecessary_wraps, reason = "bodies are made of results")]
pub(crate) fn data(bytes: Bytes) -> Result<Frame<Bytes>, Infallible> {
    Ok(Frame::data(bytes))
}
