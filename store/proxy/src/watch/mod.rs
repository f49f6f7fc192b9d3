//! The proxy's Watch service: handles one client stream's requests and responses.
//!
//! A client that half-closes its stream still receives responses. Only dropping the response stream
//! cancels its watches.

mod broadcasts;
mod fragment;
mod hub;
mod queue;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Stream;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_proto::etcdserverpb::watch_server::Watch;
use kijabi_proto::{EtcdError, etcdserverpb as pb};
use tonic::{Request, Response, Status, Streaming};

pub(crate) use hub::Hub;
use hub::StreamKey;
use queue::Queue;

/// The gRPC Watch service.
pub(crate) struct WatchService(pub(crate) Hub);

/// A client's response stream. Dropping it cancels the client's watches.
pub(crate) struct Responses {
    hub: Hub,
    client: u64,
    queue: Queue<pb::WatchResponse>,
    closed: Shutdown,
}

impl Responses {
    fn new(hub: &Hub, stream_key: StreamKey) -> Self {
        let queue = Queue::default();
        let client = hub.register(stream_key, queue.clone());
        Self { hub: hub.clone(), client, queue, closed: Shutdown::new() }
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.closed.trigger();
        self.hub.unregister(self.client);
    }
}

impl Stream for Responses {
    type Item = Result<pb::WatchResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.queue.poll(context)
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = Responses;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let responses = Responses::new(&self.0, StreamKey::of(request.metadata()));
        let (hub, client) = (self.0.clone(), responses.client);
        let (queue, closed) = (responses.queue.clone(), responses.closed.clone());
        let receiving = recv_loop(hub, client, queue, request.into_inner());
        drop(tasks::spawn_until("watch requests", closed, receiving));
        Ok(Response::new(responses))
    }
}

/// Handles a client's requests, pausing while its response queue is full (backpressure).
async fn recv_loop(
    hub: Hub,
    client: u64,
    responses: Queue<pb::WatchResponse>,
    mut requests: Streaming<pb::WatchRequest>,
) {
    let mut is_open = true;
    loop {
        tokio::select! {
            () = responses.drained() => hub.resume(client),
            () = hub.stopping() => {
                // clientv3 fails over to another endpoint on this error.
                return responses.end(Err(EtcdError::Stopped.into()));
            }
            request = requests.message(), if is_open && responses.has_capacity() => {
                let Ok(Some(request)) = request else {
                    is_open = false;
                    continue;
                };
                match request.request_union {
                    Some(RequestUnion::CreateRequest(message)) => hub.create(client, message),
                    Some(RequestUnion::CancelRequest(message)) => hub.cancel(client, message.watch_id),
                    Some(RequestUnion::ProgressRequest(_)) => hub.request_progress(client),
                    None => {}
                }
            }
        }
    }
}

/// Checks that a watch can be created, for `/proxy/health`.
pub(crate) async fn can_watch(hub: &Hub) -> bool {
    let responses = Responses::new(hub, StreamKey::default());
    let message = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    hub.create(responses.client, message);
    matches!(responses.queue.next().await, Some(Ok(_)))
}
