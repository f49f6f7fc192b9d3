//! Puts each poll of a request, and of its response body, into a span, so that a long one can be
//! named. The spans are disabled by default.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tracing::{Instrument as _, Span};

use crate::base::body::ResponseBody;
use crate::base::exchange::Response;
use crate::base::offload::SPANS;

struct Spanned(ResponseBody, Span);

pub(super) fn of<B>(request: &http::Request<B>) -> Span {
    let (method, path) = (request.method(), request.uri().path());
    tracing::debug_span!(target: SPANS, "request", %method, path)
}

pub(super) async fn within(span: Span, answer: impl Future<Output = Response>) -> Response {
    if span.is_disabled() {
        return answer.await;
    }
    let response = answer.instrument(span.clone()).await;
    response.map(|body| Spanned(body, span).boxed_unsync())
}

impl Body for Spanned {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        let Self(body, span) = &mut *self;
        span.in_scope(|| Pin::new(body).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
