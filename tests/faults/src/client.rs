//! Plain gRPC clients of the etcd API.

use std::time::Duration;

use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::cluster_client::ClusterClient;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kijabi_proto::etcdserverpb::watch_client::WatchClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// How long an answer may take before a test gives up on it.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);
/// Largest answer a client takes.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// An open watch stream.
#[derive(Debug)]
pub struct WatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl WatchStream {
    /// Sends a request.
    ///
    /// # Panics
    /// If the stream has ended.
    pub async fn send(&self, request: pb::WatchRequest) {
        self.requests.send(request).await.expect("the stream is open");
    }

    /// Sends a request unless the stream has ended.
    pub async fn offer(&self, request: pb::WatchRequest) -> bool {
        self.requests.send(request).await.is_ok()
    }

    /// The next response.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let next = tokio::time::timeout(ANSWER_LIMIT, self.responses.message());
        match next.await {
            Ok(Ok(Some(response))) => Ok(response),
            Ok(Ok(None)) => Err(Status::aborted("the stream ended")),
            Ok(Err(status)) => Err(status),
            Err(_) => Err(Status::aborted(format!("no response within {ANSWER_LIMIT:?}"))),
        }
    }
}

/// gRPC clients of one member.
#[derive(Clone, Debug)]
pub struct Client(Channel);

impl Client {
    /// Clients that share `channel`.
    pub fn new(channel: Channel) -> Self {
        Self(channel)
    }

    /// The connection itself.
    pub fn channel(&self) -> Channel {
        self.0.clone()
    }

    /// The KV service.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// The Cluster service.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.0.clone())
    }

    /// The Maintenance service.
    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.0.clone())
    }

    /// The Lease service.
    pub fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.0.clone())
    }

    /// Opens a watch stream with its first requests: etcd sends no response headers before its
    /// first message.
    pub async fn watch(&self, first: &[pb::WatchRequest]) -> Result<WatchStream, Status> {
        let (requests, receiver) = mpsc::channel(64);
        for request in first {
            requests.send(request.clone()).await.expect("the receiver is here");
        }
        let client = WatchClient::new(self.0.clone());
        let mut client = client.max_decoding_message_size(ANSWER_BYTES_MAX);
        let opening = client.watch(ReceiverStream::new(receiver));
        match tokio::time::timeout(ANSWER_LIMIT, opening).await {
            Ok(response) => Ok(WatchStream { requests, responses: response?.into_inner() }),
            Err(_) => Err(Status::aborted("the stream did not open")),
        }
    }

    /// Sends one keep-alive and returns its answer.
    pub async fn keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let request = pb::LeaseKeepAliveRequest { id };
        let requests = futures::stream::iter([request]);
        let mut responses = self.lease().lease_keep_alive(requests).await?.into_inner();
        let answer = responses.message().await?;
        answer.ok_or_else(|| Status::aborted("the stream ended"))
    }
}

/// A connection of its own to `endpoint`, `None` if nobody listens.
pub async fn connect(endpoint: &str) -> Option<Client> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).ok()?.connect_timeout(CONNECT_LIMIT);
    let channel: Channel = endpoint.connect().await.ok()?;
    Some(Client::new(channel))
}

/// The status of the member at `endpoint`, if it answers at once.
pub async fn status(endpoint: &str) -> Option<pb::StatusResponse> {
    let mut maintenance = connect(endpoint).await?.maintenance();
    answer(CONNECT_LIMIT, maintenance.status(pb::StatusRequest {})).await
}

/// The first of the members that says it leads.
pub async fn leader(endpoints: &[String]) -> Option<usize> {
    for (member, endpoint) in endpoints.iter().enumerate() {
        let Some(status) = status(endpoint).await else { continue };
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Some(member);
        }
    }
    None
}

/// The response to a call that succeeds within `limit`.
pub(crate) async fn answer<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Option<T> {
    Some(tokio::time::timeout(limit, call).await.ok()?.ok()?.into_inner())
}
