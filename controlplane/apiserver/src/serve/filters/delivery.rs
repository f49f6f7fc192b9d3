//! Bounds what a slow reader of a long list, or of a watch's initial events, can hold.
//!
//! Such a response is encoded while it is sent, so it keeps its flow control seats. It gives them
//! up once the reader has proved to be the slower side, and is cut off if the reader stalls.
//!
//! hyper does not poll a body while it cannot write, so the body cannot time itself out. It notes
//! its waits for the task that sends it, and [`guarded`] drops that task's work with its buffers.
// Differs from Kubernetes: it keeps the seats to the end, and times out the response as a whole.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;
use kijabi_common::clock::{self, Instant};
use tokio::time::{Sleep, sleep_until};

use crate::base::body::ResponseBody;
use crate::base::exchange::Response;
use crate::base::streamed::Collection;

/// How long in all a response may wait for its reader and keep its seats.
const SEATED_WAIT_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    static DELIVERY: RefCell<Option<Delivery>>;
}

/// The collection that a task is sending.
struct Delivery {
    seats: Option<Box<dyn Send>>,
    /// The sum of the waits that have ended.
    waited: Duration,
    waiting_since: Option<Instant>,
    stall_max: Duration,
}

/// Runs each HTTP/2 stream [`guarded`], so that a stalled one is reset and its connection stays.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GuardedStreams;

/// A body that notes when it waits for the reader.
struct Paced {
    body: ResponseBody,
    /// `None` once it is sent.
    collection: Option<Collection>,
}

/// Runs an HTTP/1.1 connection or an HTTP/2 stream. `None` if it was cut off for a stalled reader.
pub(crate) fn guarded<F: Future>(sending: F) -> impl Future<Output = Option<F::Output>> {
    DELIVERY.scope(RefCell::new(None), async move {
        let mut timer = None;
        tokio::select! {
            // The second branch has no waker for a wait that begins in the first.
            biased;
            sent = sending => Some(sent),
            () = poll_fn(|context| poll_stalled(&mut timer, context)) => None,
        }
    })
}

/// Applies the limits to a response that begins with a [`Collection`].
pub(super) fn paced(
    response: Response,
    seats: impl Send + 'static,
    stall_max: Duration,
) -> Response {
    let collection = response.extensions().get::<Collection>();
    let Some(collection) = collection.filter(|it| !it.is_sent()).cloned() else { return response };
    let seats: Option<Box<dyn Send>> = Some(Box::new(seats));
    let waiting_since = Some(clock::now());
    set(Some(Delivery { seats, waited: Duration::ZERO, waiting_since, stall_max }));
    response.map(|body| Paced { body, collection: Some(collection) }.boxed_unsync())
}

fn poll_stalled(timer: &mut Option<Pin<Box<Sleep>>>, context: &mut Context<'_>) -> Poll<()> {
    while let Some(due) = update(|it| it.due()).flatten() {
        let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        timer.as_mut().reset(due);
        ready!(timer.as_mut().poll(context));
        if update(|it| it.seats.take()).flatten().is_none() {
            tracing::warn!("a list or watch was cut off, because its client stopped reading");
            return Poll::Ready(());
        }
    }
    *timer = None;
    Poll::Pending
}

fn set(delivery: Option<Delivery>) {
    let _ = DELIVERY.try_with(|current| current.replace(delivery));
}

fn update<T>(change: impl FnOnce(&mut Delivery) -> T) -> Option<T> {
    DELIVERY.try_with(|current| current.borrow_mut().as_mut().map(change)).ok().flatten()
}

impl Delivery {
    /// When the current wait costs the seats or, without any, the response.
    fn due(&self) -> Option<Instant> {
        let seated = SEATED_WAIT_MAX.saturating_sub(self.waited);
        self.waiting_since?.checked_add(if self.seats.is_some() { seated } else { self.stall_max })
    }
}

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for GuardedStreams {
    fn execute(&self, stream: F) {
        TokioExecutor::new().execute(guarded(stream));
    }
}

impl Body for Paced {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        if self.collection.is_none() {
            return Pin::new(&mut self.body).poll_frame(context);
        }
        update(|it| it.waited += it.waiting_since.take().map_or(Duration::ZERO, |at| at.elapsed()));
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if self.collection.take_if(|it| it.is_sent()).is_some() {
            set(None);
        } else if polled.is_ready() {
            update(|it| it.waiting_since = Some(clock::now()));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Paced {
    fn drop(&mut self) {
        if self.collection.is_some() {
            set(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Weak};

    use futures::stream;
    use tokio::time::sleep;

    use super::*;
    use crate::base::body;
    use crate::base::streamed::{self, Part, Unsent};

    const STALL_MAX: Duration = Duration::from_secs(60);

    /// An endless body, its seats, and what ends its collection.
    fn endless() -> (ResponseBody, Weak<()>, Unsent) {
        let mut response = Response::new(body::full(""));
        let (unsent, seats) = (Collection::mark(&mut response), Arc::new(()));
        let pieces = stream::repeat_with(|| Ok(Part::Data("piece".into())));
        let (response, held) = (response.map(|_| streamed::body(pieces)), Arc::downgrade(&seats));
        (paced(response, seats, STALL_MAX).into_body(), held, unsent)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_loses_the_seats_and_only_a_stalled_one_the_response() {
        let mut stalled_at = None;
        let sent = guarded(async {
            let (mut body, seats, _unsent) = endless();
            for (pause, is_seated) in [(400, true), (400, true), (400, false), (59_000, false)] {
                sleep(Duration::from_millis(pause)).await;
                body.frame().await.unwrap().unwrap();
                assert_eq!(seats.upgrade().is_some(), is_seated);
            }
            stalled_at = Some(clock::now());
            sleep(STALL_MAX * 2).await;
        });
        assert_eq!(sent.await, None);
        assert_eq!(stalled_at.unwrap().elapsed().as_secs(), STALL_MAX.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn what_follows_the_collection_has_no_limit_and_no_seats() {
        for is_dropped in [true, false] {
            let sent = guarded(async {
                let (mut body, seats, unsent) = endless();
                if is_dropped {
                    drop(body);
                } else {
                    drop(unsent);
                    body.frame().await.unwrap().unwrap();
                }
                assert!(seats.upgrade().is_none());
                sleep(STALL_MAX * 2).await;
            });
            assert_eq!(sent.await, Some(()));
        }
    }
}
