//! A fast path for the most frequent unary RPCs, which frames each message in one buffer.
//!
//! Unusual requests, such as compressed ones, go through tonic. Both paths must give the same
//! responses.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use prost::Message;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::metered_body::MeteredResponse;
use crate::base::framing::{self, PREFIX_BYTES, framed};
use crate::service;
use crate::service::decode_error;
use crate::telemetry::metrics::rpc::{Call, MethodMetrics};

/// Whether the fast path can handle the call.
pub(super) fn supports(headers: &HeaderMap) -> bool {
    headers.get("grpc-encoding").is_none_or(|encoding| encoding == "identity")
}

/// Handles one call with `serve`.
pub(super) async fn handle<B, Q, A, F>(
    request: Request<B>,
    mut call: Call,
    bytes_max: usize,
    serve: impl FnOnce(tonic::Request<Q>) -> F,
) -> Response<Body>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<tonic::Response<A>, Status>>,
{
    let (head, body) = request.into_parts();
    let decoded = read_request(body, bytes_max, call.method()).await;
    let result =
        match decoded.map_err(|status| decode_error::translate_status(head.uri.path(), status)) {
            Ok(message) => {
                let metadata = MetadataMap::from_headers(head.headers);
                serve(tonic::Request::from_parts(metadata, head.extensions, message)).await
            }
            Err(status) => Err(status),
        };
    match result {
        Ok(response) => respond(response, call),
        Err(status) => {
            call.end(status.code());
            status.into_http()
        }
    }
}

/// Decodes the request and drains the body. Invalid input fails at once.
async fn read_request<B, Q>(
    mut body: B,
    bytes_max: usize,
    method: &MethodMetrics,
) -> Result<Q, Status>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    Q: Message + Default,
{
    let message = receive(&mut body, bytes_max).await?;
    method.received(1, message.len() as u64);
    let decoded = Q::decode(message).map_err(|error| Status::internal(error.to_string()))?;
    // There is only one message, and trailers are ignored.
    while !body.is_end_stream()
        && let Some(frame) = body.frame().await
    {
        frame.map_err(|error| Status::from_error(error.into()))?;
    }
    Ok(decoded)
}

/// Reads the message.
pub(super) async fn receive<B>(body: &mut B, bytes_max: usize) -> Result<Bytes, Status>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut buffered = Bytes::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::from_error(error.into()))?;
        let Ok(data) = frame.into_data() else { continue };
        buffered = concat(buffered, data);
        if let Some(message) = complete_message(&buffered, bytes_max)? {
            return Ok(message);
        }
    }
    let empty = buffered.is_empty();
    let reason = if empty { "Missing request message." } else { "Unexpected EOF decoding stream." };
    Err(Status::internal(reason))
}

/// Usually there is a single chunk, which is not copied.
fn concat(buffered: Bytes, more: Bytes) -> Bytes {
    if buffered.is_empty() {
        return more;
    }
    let mut joined = match buffered.try_into_mut() {
        Ok(buffered) => buffered,
        Err(buffered) => BytesMut::from(buffered),
    };
    joined.extend_from_slice(&more);
    joined.freeze()
}

/// The message, if it has arrived completely.
fn complete_message(buffered: &Bytes, bytes_max: usize) -> Result<Option<Bytes>, Status> {
    let Some(prefix) = buffered.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    match prefix[0] {
        0 => {}
        1 => {
            return Err(Status::internal(
                "protocol error: received message with compressed-flag but no grpc-encoding was \
                 specified",
            ));
        }
        flag => {
            return Err(Status::internal(format!(
                "protocol error: received message with invalid compression flag: {flag} (valid \
                 flags are 0 and 1), while sending request"
            )));
        }
    }
    let length = framing::message_bytes(*prefix);
    if length > bytes_max {
        return Err(Status::resource_exhausted(decode_error::too_large(length, bytes_max)));
    }
    if buffered.len() < PREFIX_BYTES + length {
        return Ok(None);
    }
    Ok(Some(buffered.slice(PREFIX_BYTES..PREFIX_BYTES + length)))
}

fn respond<A: Message>(response: tonic::Response<A>, call: Call) -> Response<Body> {
    let (metadata, message, mut extensions) = response.into_parts();
    let body = match service::take_body_override(&mut extensions) {
        Some(body) => Body::new(MeteredResponse::new(body, call, None)),
        None => {
            Body::new(UnaryBody { message: Some(framed(&message)), ended: false, call: Some(call) })
        }
    };
    let mut response = with_headers(body, metadata.into_headers());
    *response.extensions_mut() = extensions;
    service::apply_body_override(response)
}

/// The response to a call without its own metrics.
pub(super) fn unmetered(message: &impl Message) -> Response<Body> {
    let body = UnaryBody { message: Some(framed(message)), ended: false, call: None };
    with_headers(Body::new(body), HeaderMap::new())
}

fn with_headers(body: Body, mut headers: HeaderMap) -> Response<Body> {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = Response::new(body);
    *response.headers_mut() = headers;
    response
}

/// A response body: the message, then the trailers.
struct UnaryBody {
    message: Option<Bytes>,
    ended: bool,
    call: Option<Call>,
}

impl HttpBody for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if let Some(message) = this.message.take() {
            if let Some(call) = &this.call {
                call.method().sent(1, (message.len() - PREFIX_BYTES) as u64);
            }
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if std::mem::replace(&mut this.ended, true) {
            return Poll::Ready(None);
        }
        if let Some(call) = &mut this.call {
            call.end(Code::Ok);
        }
        let mut status = HeaderMap::with_capacity(1);
        status.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(status))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
