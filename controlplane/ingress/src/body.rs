//! Body wrappers that track a request's progress and size, and enforce a response's idle timeout.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use tokio::sync::Notify;
use tokio::time::Sleep;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Body = BoxBody<Bytes, BoxError>;
pub(crate) type Polled = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}

/// How far the body of a request has got.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) moved: Notify,
    pub(crate) is_sent: AtomicBool,
    pub(crate) is_too_large: AtomicBool,
    /// The client stopped in the middle.
    pub(crate) is_broken: AtomicBool,
}

/// The body of a request, which fails once it exceeds `bytes_max`.
pub(crate) fn upload(inner: Body, bytes_max: Option<u64>) -> (Body, Arc<Progress>) {
    let progress = Progress { is_sent: inner.is_end_stream().into(), ..Progress::default() };
    let progress = Arc::new(progress);
    if inner.is_end_stream() {
        return (inner, progress);
    }
    let left = bytes_max.unwrap_or(u64::MAX);
    (Upload { inner, left, progress: progress.clone() }.boxed(), progress)
}

/// A response body with an idle timeout.
pub(crate) fn download(inner: Body, idle_timeout: Option<Duration>) -> Body {
    match idle_timeout {
        Some(idle_timeout) => Download { inner, idle_timeout, waiting: None }.boxed(),
        None => inner,
    }
}

struct Upload {
    inner: Body,
    left: u64,
    progress: Arc<Progress>,
}

impl HttpBody for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        let data = frame.as_ref().and_then(|it| it.as_ref().ok()?.data_ref());
        let Some(left) = self.left.checked_sub(data.map_or(0, |it| it.len() as u64)) else {
            self.progress.is_too_large.store(true, Ordering::Relaxed);
            return Poll::Ready(Some(Err("the body is too large".into())));
        };
        self.left = left;
        let is_sent = data.is_none() || self.inner.is_end_stream();
        self.progress.is_sent.store(is_sent, Ordering::Relaxed);
        self.progress.is_broken.store(matches!(frame, Some(Err(_))), Ordering::Relaxed);
        self.progress.moved.notify_one();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

struct Download {
    inner: Body,
    idle_timeout: Duration,
    /// Runs only while the backend is awaited, not while the client is slow to read.
    waiting: Option<Pin<Box<Sleep>>>,
}

impl HttpBody for Download {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(context) {
            self.waiting = None;
            return Poll::Ready(frame);
        }
        let idle_timeout = self.idle_timeout;
        let waiting =
            self.waiting.get_or_insert_with(|| Box::pin(tokio::time::sleep(idle_timeout)));
        ready!(waiting.as_mut().poll(context));
        Poll::Ready(Some(Err("the backend fell silent".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
