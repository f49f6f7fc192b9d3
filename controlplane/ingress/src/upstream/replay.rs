//! The body of a request that may have to be sent again.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::body::{self, Body, BoxError, Polled};
use crate::limits::{REPLAY_BYTES_MAX, REPLAY_TOTAL_BYTES_MAX};

static ROOM: Semaphore = Semaphore::const_new(REPLAY_TOTAL_BYTES_MAX);

/// Replays the body from its start, as long as everything read so far is buffered. `None` is an
/// empty body.
pub(super) struct Replay(Option<Arc<Mutex<Shared>>>);

struct Shared {
    source: Body,
    has_ended: bool,
    /// The number of the only attempt that may read.
    attempt: usize,
    kept: Option<Kept>,
}

struct Kept {
    bytes: Vec<u8>,
    bytes_max: usize,
    room: Option<SemaphorePermit<'static>>,
}

struct Attempt {
    number: usize,
    /// What earlier attempts have read.
    first: Bytes,
    shared: Arc<Mutex<Shared>>,
}

impl Replay {
    /// Without `keeps`, the body can be replayed only while none of it has been read.
    pub(super) fn new(source: Body, keeps: bool) -> Self {
        Self((!source.is_end_stream()).then(|| {
            let bytes_max = if keeps { REPLAY_BYTES_MAX } else { 0 };
            let kept = Some(Kept { bytes: Vec::new(), bytes_max, room: None });
            Arc::new(Mutex::new(Shared { source, has_ended: false, attempt: 0, kept }))
        }))
    }

    /// The body for a new attempt. Those of earlier attempts fail from now on.
    pub(super) fn next(&self) -> Option<Body> {
        let Some(shared) = &self.0 else { return Some(body::full("")) };
        let mut state = shared.lock();
        let first = Bytes::copy_from_slice(&state.kept.as_ref()?.bytes);
        state.attempt += 1;
        Some(Attempt { number: state.attempt, first, shared: shared.clone() }.boxed())
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            shared.lock().kept = None;
        }
    }
}

impl Kept {
    fn with(mut self, data: &[u8]) -> Option<Self> {
        let count = u32::try_from(data.len()).ok();
        let count = count.filter(|_| self.bytes.len() + data.len() <= self.bytes_max)?;
        let more = ROOM.try_acquire_many(count).ok()?;
        match &mut self.room {
            Some(room) => room.merge(more),
            None => self.room = Some(more),
        }
        self.bytes.extend_from_slice(data);
        Some(self)
    }
}

impl HttpBody for Attempt {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        if !self.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))));
        }
        let mut state = self.shared.lock();
        if state.attempt != self.number {
            return Poll::Ready(Some(Err("the request went to another endpoint".into())));
        }
        if state.has_ended {
            return Poll::Ready(None);
        }
        let Some(frame) = ready!(Pin::new(&mut state.source).poll_frame(context)) else {
            state.has_ended = true;
            return Poll::Ready(None);
        };
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        state.kept = state.kept.take().zip(data).and_then(|(kept, data)| kept.with(data));
        Poll::Ready(Some(frame))
    }

    fn is_end_stream(&self) -> bool {
        // An attempt that was given up must not look complete to its backend.
        let state = self.shared.lock();
        self.first.is_empty() && state.attempt == self.number && state.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.shared.lock().source.size_hint().exact();
        rest.map(|rest| SizeHint::with_exact(rest + self.first.len() as u64)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_body_comes_again_only_whole() {
        for (bytes, keeps, comes_again) in
            [(5, true, true), (5, false, false), (REPLAY_BYTES_MAX + 1, true, false)]
        {
            let replay = Replay::new(body::full(vec![7; bytes]), keeps);
            let (unread, read) = (replay.next().unwrap(), replay.next().unwrap());
            assert!(unread.collect().await.is_err());
            assert_eq!(read.collect().await.unwrap().to_bytes().len(), bytes);
            let again = replay.next();
            assert_eq!(again.is_some(), comes_again);
            drop(replay);
            if let Some(again) = again {
                assert_eq!(again.size_hint().exact(), Some(bytes as u64));
                assert_eq!(again.collect().await.unwrap().to_bytes(), vec![7; bytes]);
            }
        }
    }
}
