//! Answers that are more than a message: sent while they are read, or counted until they are sent.
//!
//! Owns: how such an answer passes tonic, which knows only whole messages. Must not know: what is
//! in it. A newcomer's trap: the service gives tonic an empty message with the real body as an
//! extension of the response, and the dispatcher puts that in its place.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::framing::PREFIX_BYTES;

/// A body that takes the place of the message's.
#[derive(Clone)]
pub(in crate::service) struct Streamed(Arc<Mutex<Option<Body>>>);

/// What an answer takes of the memory for answers.
#[derive(Clone)]
pub(super) struct Held {
    _permit: Arc<OwnedSemaphorePermit>,
}

impl Streamed {
    /// A response whose client gets `body` instead of `placeholder`.
    pub(in crate::service) fn response<T>(placeholder: T, body: Body) -> tonic::Response<T> {
        let mut response = tonic::Response::new(placeholder);
        response.extensions_mut().insert(Self(Arc::new(Mutex::new(Some(body)))));
        response
    }

    pub(in crate::service) fn wrap(&self, wrap: impl FnOnce(Body) -> Body) {
        let mut body = self.0.lock();
        *body = body.take().map(wrap);
    }
}

/// How many keys a [`Streamed`] body has.
#[derive(Clone, Copy)]
pub(in crate::service) struct Keys(pub(in crate::service) usize);

impl Keys {
    pub(super) fn response<T>(self, placeholder: T, body: Body) -> tonic::Response<T> {
        let mut response = Streamed::response(placeholder, body);
        response.extensions_mut().insert(self);
        response
    }
}

/// The message that a client would get, for the member's own services.
pub(in crate::service) async fn decoded<T: prost::Message + Default>(
    mut response: tonic::Response<T>,
) -> Result<T, Status> {
    let Some(body) = streamed(response.extensions_mut()) else { return Ok(response.into_inner()) };
    let body = body.collect().await?;
    match body.trailers().and_then(Status::from_header_map) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => T::decode(body.to_bytes().slice(PREFIX_BYTES..))
            .map_err(|error| Status::internal(error.to_string())),
    }
}

impl Held {
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Self {
        Self { _permit: Arc::new(permit) }
    }
}

/// The body that an answer's service meant it to have, if that is not the message's.
pub(crate) fn streamed(extensions: &mut http::Extensions) -> Option<Body> {
    extensions.remove::<Streamed>()?.0.lock().take()
}

/// Gives an answer the body that its service meant it to have.
pub(crate) fn complete(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(body) = streamed(response.extensions_mut()) {
        response = response.map(|_| body);
    }
    match response.extensions_mut().remove::<Held>() {
        Some(held) => response.map(|body| Body::new(HeldBody { body, _held: held })),
        None => response,
    }
}

/// A body whose memory counts until it has been sent.
struct HeldBody {
    body: Body,
    _held: Held,
}

impl HttpBody for HeldBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
