//! The response stream of a call, which ends in an error unless its producer has finished.
//!
//! A plain channel ends when its sender is dropped, and gRPC reports that as success: a producer
//! that gives up, is cancelled or panics would pass off a part of an answer as the whole.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{FutureExt as _, Stream};
use http_body::{Body as HttpBody, Frame};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_proto::EtcdError;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::Status;

use crate::base::framing::trailers;

/// What a producer has sent, and then its result. Dropping it cancels the producer.
pub(crate) struct ResponseStream<T> {
    queue: mpsc::Receiver<T>,
    /// `None` once its result has been reported.
    producer: Option<JoinHandle<Result<(), Status>>>,
}

/// Where a producer puts its responses.
pub(super) struct Sink<T>(mpsc::Sender<T>);

impl<T> Sink<T> {
    /// Backpressure: waits for space for one more response.
    pub(super) async fn reserve(&self) -> Result<mpsc::Permit<'_, T>, Status> {
        self.0.reserve().await.map_err(|_closed| Status::cancelled("the client has gone"))
    }

    pub(super) async fn send(&self, response: T) -> Result<(), Status> {
        self.reserve().await.map(|permit| permit.send(response))
    }
}

impl<T> ResponseStream<T> {
    /// Runs `produce` in a task, at most `ahead_max` responses ahead of the client.
    pub(super) fn spawn<F>(
        name: &'static str,
        ahead_max: usize,
        produce: impl FnOnce(Sink<T>) -> F,
    ) -> Self
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (sender, queue) = mpsc::channel(ahead_max);
        Self { queue, producer: Some(tasks::spawn(name, produce(Sink(sender)))) }
    }
}

/// Runs `work` until the member stops. That ends it with `Unavailable`: after status OK, clients such
/// as jetcd open no new stream.
pub(super) async fn until_stopped<T>(
    stop: Shutdown,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        () = stop.wait() => Err(EtcdError::Stopped.into()),
        done = work => done,
    }
}

impl<T> Stream for ResponseStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(response) = ready!(self.queue.poll_recv(context)) {
            return Poll::Ready(Some(Ok(response)));
        }
        let Some(producer) = &mut self.producer else { return Poll::Ready(None) };
        let result = ready!(producer.poll_unpin(context));
        self.producer = None;
        Poll::Ready(result.unwrap_or_else(|_lost| Err(EtcdError::Stopped.into())).err().map(Err))
    }
}

/// A body of already framed messages, followed by the trailers.
impl HttpBody for ResponseStream<Bytes> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.producer.is_none() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(match ready!(self.poll_next(context)) {
            Some(Ok(chunk)) => Ok(Frame::data(chunk)),
            Some(Err(status)) => trailers(status),
            None => trailers(Status::ok("")),
        }))
    }
}

impl<T> Drop for ResponseStream<T> {
    fn drop(&mut self) {
        if let Some(producer) = &self.producer {
            producer.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn only_a_producer_that_finishes_ends_its_stream_with_success() {
        type End = fn() -> Result<(), Status>;
        let ends: [(End, Code); 3] = [
            (|| Ok(()), Code::Ok),
            (|| Err(Status::data_loss("")), Code::DataLoss),
            (|| panic!("planted"), Code::Unavailable),
        ];
        for (end, code) in ends {
            // The queue is full when the producer ends.
            let responses = ResponseStream::spawn("test", 1, |sink| async move {
                sink.send(Bytes::from("part")).await?;
                end()
            });
            let body = tonic::body::Body::new(responses).collect().await.unwrap();
            assert_eq!(Status::from_header_map(body.trailers().unwrap()).unwrap().code(), code);
            assert_eq!(body.to_bytes(), "part");
        }
    }

    #[tokio::test]
    async fn a_client_that_leaves_cancels_the_producer() {
        let (held, released) = tokio::sync::oneshot::channel::<()>();
        let mut responses = ResponseStream::spawn("test", 1, |sink| async move {
            let _held = held;
            sink.send(()).await?;
            std::future::pending().await
        });
        responses.next().await.unwrap().unwrap();
        drop(responses);
        assert!(released.await.is_err());
    }
}
