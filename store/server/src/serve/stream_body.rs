//! A response body that is counted among its connection's open streams.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use kijabi_net::gather::OpenStream;

use crate::base::limits::H2_CHUNK_BYTES;

/// A body that counts as an open stream until it has been sent. It yields small chunks, so that
/// small responses on the same connection can interleave.
pub(super) struct StreamBody<B> {
    body: B,
    /// The unsent part of the current frame.
    rest: Bytes,
    _stream: OpenStream,
}

impl<B> StreamBody<B> {
    pub(super) fn new(body: B, stream: OpenStream) -> Self {
        Self { body, rest: Bytes::new(), _stream: stream }
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for StreamBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let this = self.get_mut();
        if this.rest.is_empty() {
            let frame = match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(data) => this.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let chunk = this.rest.split_to(this.rest.len().min(H2_CHUNK_BYTES));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // Called only before the first frame, so `rest` is empty.
        self.body.size_hint()
    }
}
