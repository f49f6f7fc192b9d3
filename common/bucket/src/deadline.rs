//! The deadlines of a request and of its reply. They move with the bytes that are transferred, so
//! that a silent connection is given up and a slow one is not.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use kijabi_common::clock;
use object_store::client::{HttpError, HttpErrorKind, HttpRequestBody, HttpResponseBody};
use tokio::sync::Notify;
use tokio::time::timeout;

/// For a reply's headers, after the connection last took a piece of the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
const PIECE_BYTES: usize = 64 << 10;
/// What the connection has taken may still wait in buffers of this size, and leave them at this
/// many bytes a second.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
const UPLINK_MIN: usize = 16 << 10;

/// For the next bytes of a reply's body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// S3 sends only spaces while it joins an upload's parts, which can take minutes. After this time,
/// a body must have come at so many bytes a second.
const TRICKLE_TIMEOUT: Duration = Duration::from_secs(1_800);
const DOWNLINK_MIN: usize = 1 << 10;

fn silent() -> HttpError {
    let error = std::io::Error::other("the object store stopped responding");
    HttpError::new(HttpErrorKind::Timeout, error)
}

/// A request's body in pieces, each of which shows that the connection has taken the one before.
#[derive(Debug)]
pub(crate) struct Upload {
    begun: Bytes,
    rest: HttpRequestBody,
    taken: Arc<Notify>,
}

/// Watches an [`Upload`].
pub(crate) struct Progress {
    taken: Arc<Notify>,
    patience: Duration,
}

impl Upload {
    pub(crate) fn new(body: HttpRequestBody) -> Self {
        Self { begun: Bytes::new(), rest: body, taken: Arc::default() }
    }

    pub(crate) fn progress(&self) -> Progress {
        let buffered = self.rest.content_length().min(BUFFERED_BYTES_MAX);
        let patience = RESPONSE_TIMEOUT + Duration::from_secs((buffered / UPLINK_MIN) as u64);
        Progress { taken: self.taken.clone(), patience }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.begun.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.rest).poll_frame(context)) else {
                return Poll::Ready(None);
            };
            self.begun = frame?.into_data().unwrap_or_default();
        }
        self.taken.notify_one();
        let bytes = self.begun.len().min(PIECE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.begun.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.begun.is_empty() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.begun.len() as u64 + self.rest.size_hint().lower())
    }
}

impl Progress {
    /// Waits for the reply's headers while the upload advances.
    pub(crate) async fn wait_for<T>(self, reply: impl Future<Output = T>) -> Result<T, HttpError> {
        let mut reply = pin!(reply);
        loop {
            tokio::select! {
                biased;
                reply = &mut reply => return Ok(reply),
                taken = timeout(self.patience, self.taken.notified()) => taken.map_err(|_| silent())?,
            }
        }
    }
}

/// A reply's body that fails if it stalls. Only the time in which it is waited for counts.
pub(crate) fn download<B>(body: B) -> HttpResponseBody
where
    B: Body<Data = Bytes> + Unpin + Send + Sync + 'static,
    B::Error: std::error::Error + Send + Sync,
{
    let next = |(mut body, credit): (B, Duration)| async move {
        let asked = clock::now();
        let frame = timeout(credit.min(IDLE_TIMEOUT), body.frame()).await;
        let Some(frame) = frame.map_err(|_| silent())? else { return Ok(None) };
        let frame = frame.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
        let earned_ms = frame.data_ref().map_or(0, Bytes::len) * 1_000 / DOWNLINK_MIN;
        let credit =
            credit.saturating_sub(asked.elapsed()) + Duration::from_millis(earned_ms as u64);
        Ok::<_, HttpError>(Some((frame, (body, credit))))
    };
    HttpResponseBody::new(StreamBody::new(stream::try_unfold((body, TRICKLE_TIMEOUT), next)))
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use tokio::time::sleep;

    use super::*;

    /// Reads `count` pieces of `bytes`, each after a pause. Returns the outcome and its seconds.
    async fn read(count: usize, bytes: usize, pause_seconds: u64) -> (Option<usize>, u64) {
        let pieces = stream::iter(0..count).then(move |_| async move {
            sleep(Duration::from_secs(pause_seconds)).await;
            Ok::<_, HttpError>(Frame::data(Bytes::from(vec![0; bytes])))
        });
        let began = clock::now();
        let body = download(StreamBody::new(Box::pin(pieces))).bytes().await;
        (body.ok().map(|it| it.len()), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_may_be_slow_but_neither_silent_nor_an_endless_trickle() {
        assert_eq!(read(200, 100_000, 50).await, (Some(20_000_000), 10_000));
        assert_eq!(read(60, 1, 10).await, (Some(60), 600));
        assert_eq!(read(1, 1, 86_400).await, (None, 60));
        assert_eq!(read(10_000, 1, 7).await, (None, 1_800));
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_has_time_for_as_long_as_the_connection_takes_its_pieces() {
        for (pause_seconds, outcome) in [(100, (Some(8 << 20), 12_800)), (86_400, (None, 184))] {
            let mut upload = Upload::new(vec![0; 8 << 20].into());
            let progress = upload.progress();
            let connection = async {
                let mut bytes = 0;
                while let Some(piece) = upload.frame().await {
                    bytes += piece.unwrap().into_data().unwrap().len();
                    assert_eq!(upload.size_hint().exact(), Some((8 << 20) - bytes as u64));
                    sleep(Duration::from_secs(pause_seconds)).await;
                }
                bytes
            };
            let began = clock::now();
            let sent = progress.wait_for(connection).await.ok();
            assert_eq!((sent, began.elapsed().as_secs()), outcome);
        }
    }
}
