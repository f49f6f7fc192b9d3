//! Opens the watch streams of a copy.

use futures::{StreamExt as _, stream};
use kijabi_proto::WATCH_OF_STANDBY;
use kijabi_proto::etcdserverpb::watch_client::WatchClient;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::oneshot;
use tonic::{Request, Status, Streaming};

use crate::calls::MESSAGE_BYTES_MAX;
use crate::calls::source::ALL;
use crate::connection::Connection;
use crate::error::Error;

/// A watch stream. Its requests end with it, or they would keep the member's watcher open.
pub struct Watch {
    responses: Streaming<WatchResponse>,
    _is_read: oneshot::Sender<()>,
}

impl Watch {
    /// The next response; `None` once the stream has ended.
    pub async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        self.responses.message().await
    }
}

impl Connection {
    /// Opens a stream with one watcher of the key `\0`, or of a range from there.
    pub async fn watch(&self, create: WatchCreateRequest) -> Result<Watch, Error> {
        let create = RequestUnion::CreateRequest(WatchCreateRequest { key: ALL, ..create });
        let requests = stream::iter([WatchRequest { request_union: Some(create) }]);
        let (is_read, dropped) = oneshot::channel();
        let mut request = Request::new(requests.chain(stream::pending()).take_until(dropped));
        request.metadata_mut().insert(WATCH_OF_STANDBY, 1.into());
        let mut client =
            WatchClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Watch { responses: self.call(client.watch(request)).await?, _is_read: is_read })
    }

    /// The compacted revision, if it is above `known`.
    pub async fn compacted_above(&self, known: i64) -> Result<Option<i64>, Error> {
        let revision = known.max(1);
        // Only a watch tells the number, but one that is not compacted would scan the history.
        let past = RangeRequest { revision, serializable: true, ..Default::default() };
        match self.count(past).await {
            Err(Error::Compacted) => self.compaction_after(revision).await.map(Some),
            counted => counted.map(|_| None),
        }
    }

    /// The compacted revision, which is known to be above `revision`.
    async fn compaction_after(&self, revision: i64) -> Result<i64, Error> {
        let create = WatchCreateRequest { start_revision: revision, ..Default::default() };
        let mut responses = self.watch(create).await?;
        let cancelled = async {
            while let Some(response) = responses.message().await? {
                if response.compact_revision > 0 {
                    return Ok(response.compact_revision);
                }
            }
            Err(Status::unavailable("the watch has ended"))
        };
        self.within(self.timeout, cancelled).await
    }
}
