//! The source's revisions as a stream without gaps, in batches of bounded size.
//!
//! Fragments are asked for only after a response was too large: etcd takes time that is quadratic in
//! a fragment's events to cut it, which is minutes for a large deletion.

use std::collections::VecDeque;

use futures::{FutureExt as _, StreamExt as _, stream};
use kijabi_proto::WATCH_OF_STANDBY;
use kijabi_proto::etcdserverpb::watch_client::WatchClient;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use kijabi_proto::mvccpb::Event;
use kijabi_store_base::limits::BATCH_BYTES_MAX;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::{Code, Status, Streaming};

use crate::link::{ALL, MESSAGE_BYTES_MAX};
use crate::{CALL_TIMEOUT, Error, Link};

/// Consecutive events of about [`BATCH_BYTES_MAX`] at most.
pub struct Batch {
    pub events: Vec<Event>,
    /// Whether the last event ends its revision. If not, all are of one revision.
    pub is_whole: bool,
}

/// A watch stream. Its requests end with it, or they would keep the source's watcher open.
pub struct Watch {
    responses: Streaming<WatchResponse>,
    _is_read: oneshot::Sender<()>,
}

impl Watch {
    pub async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        self.responses.message().await
    }
}

/// A watch of all keys.
pub struct Revisions {
    url: String,
    responses: Watch,
    events: VecDeque<Event>,
    bytes: usize,
    /// The revision of the last event received, and whether more of it may follow.
    last: i64,
    is_open: bool,
    /// Reported once the whole revisions before it have been taken.
    failure: Option<Error>,
}

pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Link {
    /// Watches from `revision`, of which a compaction may have left only some events.
    pub async fn revisions(&self, revision: i64, fragment: bool) -> Result<Revisions, Error> {
        let all = WatchCreateRequest {
            range_end: ALL,
            start_revision: revision,
            fragment,
            ..Default::default()
        };
        Ok(Revisions {
            url: self.url.clone(),
            responses: self.watch(all).await?,
            events: VecDeque::new(),
            bytes: 0,
            last: revision,
            is_open: true,
            failure: None,
        })
    }

    /// Opens a stream with one watcher of the key `\0`, or of a range from there.
    pub async fn watch(&self, create: WatchCreateRequest) -> Result<Watch, Error> {
        let create = RequestUnion::CreateRequest(WatchCreateRequest { key: ALL, ..create });
        let requests = stream::iter([WatchRequest { request_union: Some(create) }]);
        let (is_read, dropped) = oneshot::channel();
        let mut request = self.request(requests.chain(stream::pending()).take_until(dropped));
        request.metadata_mut().insert(WATCH_OF_STANDBY, 1.into());
        let client = WatchClient::new(self.connection.channel());
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Watch { responses: self.call(client.watch(request)).await?, _is_read: is_read })
    }

    /// The compacted revision, which is known to be above `revision`.
    pub(crate) async fn compaction_after(&self, revision: i64) -> Result<i64, Error> {
        let mut responses = self
            .watch(WatchCreateRequest { start_revision: revision, ..Default::default() })
            .await?;
        let cancelled = async {
            while let Some(response) = responses.message().await? {
                if response.compact_revision > 0 {
                    return Ok(response.compact_revision);
                }
            }
            Err(Status::unavailable("the watch has ended"))
        };
        self.within(CALL_TIMEOUT, cancelled).await
    }
}

// === impl Revisions ===

impl Revisions {
    /// Waits for events, and returns those that have arrived. It may be cancelled.
    pub async fn next(&mut self) -> Result<Batch, Error> {
        loop {
            while self.failure.is_none()
                && self.bytes < BATCH_BYTES_MAX
                && let Some(response) = self.responses.message().now_or_never()
            {
                self.failure = self.receive(response).err();
            }
            if let Some(batch) = self.take() {
                return Ok(batch);
            }
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
            let response = self.responses.message().await;
            self.failure = self.receive(response).err();
        }
    }

    fn receive(&mut self, response: Result<Option<WatchResponse>, Status>) -> Result<(), Error> {
        let response = match response {
            Ok(Some(response)) if response.compact_revision > 0 => return Err(Error::Compacted),
            Ok(Some(response)) if response.canceled => {
                return Err(Error::of(&self.url, &Status::unknown(response.cancel_reason)));
            }
            Ok(Some(response)) => response,
            Ok(None) => return Err(Error::failed(&self.url, "the watch has ended")),
            Err(status) if status.code() == Code::OutOfRange => return Err(Error::TooLarge),
            Err(status) => return Err(Error::of(&self.url, &status)),
        };
        if response.events.is_empty() {
            return Ok(());
        }
        for event in response.events {
            let next = revision_of(&event);
            if next != self.last.saturating_add(1) && !(next == self.last && self.is_open) {
                return Err(Error::Gap { after: self.last, next });
            }
            (self.last, self.is_open) = (next, true);
            self.bytes += event.encoded_len();
            self.events.push_back(event);
        }
        self.is_open = response.fragment;
        Ok(())
    }

    /// The whole revisions that fit into a batch, or else a full batch of the first revision.
    fn take(&mut self) -> Option<Batch> {
        // Only the next event tells whether the last one of a fragment ends its revision.
        let known = self.events.len().saturating_sub(self.is_open.into());
        let (mut count, mut bytes, mut whole) = (0, 0, 0);
        while count < known && bytes < BATCH_BYTES_MAX {
            bytes += self.events[count].encoded_len();
            count += 1;
            if self.events.get(count).map(revision_of) != Some(revision_of(&self.events[count - 1]))
            {
                whole = count;
            }
        }
        if whole == 0 && bytes < BATCH_BYTES_MAX {
            return None;
        }
        let events: Vec<Event> =
            self.events.drain(..if whole > 0 { whole } else { count }).collect();
        self.bytes -= events.iter().map(Event::encoded_len).sum::<usize>();
        if self.events.is_empty() {
            self.events.shrink_to(0);
        }
        Some(Batch { events, is_whole: whole > 0 })
    }
}
