//! A response body that ends in an error unless its producer has finished it.
//!
//! HTTP reports the end of a plain stream as success, so a producer that fails, panics or is stopped
//! would pass off a part of a response as the whole. An error resets the HTTP/2 stream, or closes
//! the HTTP/1.1 connection before the last chunk. A body with a length needs none of this.

use std::future::ready;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;

use crate::base::body::{self, ResponseBody};

/// What a producer yields.
pub(crate) enum Part {
    /// Sent as a frame of its own.
    Data(Bytes),
    /// The response is complete.
    Finished,
}

/// Marks a response that begins with objects which are encoded while they are sent: a long list, or
/// a watch with initial events.
#[derive(Clone, Debug)]
pub(crate) struct Collection(Weak<()>);

/// Held by the producer of a [`Collection`] until its last object is sent.
pub(crate) struct Unsent {
    _held: Arc<()>,
}

impl Collection {
    pub(crate) fn mark(response: &mut http::Response<ResponseBody>) -> Unsent {
        let held = Arc::new(());
        response.extensions_mut().insert(Self(Arc::downgrade(&held)));
        Unsent { _held: held }
    }

    pub(crate) fn is_in(response: &http::Response<ResponseBody>) -> bool {
        response.extensions().get::<Self>().is_some()
    }

    pub(crate) fn is_sent(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// The data up to [`Part::Finished`], or up to an error.
pub(crate) fn body(parts: impl Stream<Item = io::Result<Part>> + Send + 'static) -> ResponseBody {
    body::stream(stream::try_unfold(Box::pin(parts), |mut parts| async move {
        match parts.try_next().await? {
            Some(Part::Data(bytes)) => Ok(Some((bytes, parts))),
            Some(Part::Finished) => Ok(None),
            None => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the response was cut short")),
        }
    }))
}

/// The parts of a body that is passed on. Its own framing has checked its end.
pub(crate) fn parts(body: ResponseBody) -> impl Stream<Item = io::Result<Part>> + Send {
    body.into_data_stream().map_ok(Part::Data).chain(finished())
}

pub(crate) fn finished() -> impl Stream<Item = io::Result<Part>> + Send {
    stream::once(ready(Ok(Part::Finished)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_producer_that_finishes_ends_its_body_with_success() {
        let failure = Err(io::Error::other("planted"));
        for (end, is_whole) in
            [(Some(Ok(Part::Finished)), true), (Some(failure), false), (None, false)]
        {
            let produced =
                body(stream::iter([Ok(Part::Data("part".into()))].into_iter().chain(end)));
            let mut passed_on = body(parts(produced)).into_data_stream();
            assert_eq!(passed_on.try_next().await.unwrap().unwrap(), "part");
            assert_eq!(passed_on.try_next().await.ok(), is_whole.then_some(None));
        }
    }
}
