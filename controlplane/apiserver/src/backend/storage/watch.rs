//! An etcd watch on a key range, with progress notifications.
//!
//! All events of one revision are delivered together (CACHE-1), even if etcd splits them into
//! fragments.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kijabi_proto::WATCH_LINGER_MS;
use kijabi_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_client::WatchClient, watch_request,
};
use kijabi_proto::mvccpb::{Event, KeyValue, event::EventType};
use kijabi_store_client::Link;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;

use super::sealing::sealed;
use super::{Client, KeyRange, Record, Revision, StoreError};
use crate::base::limits::{STORE_RESPONSE_BYTES_MAX, WATCH_REQUEST_QUEUE_MAX};

/// One change of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyEvent {
    /// The revision of the change.
    pub(crate) revision: Revision,
    /// The object's key.
    pub(crate) key: Bytes,
    /// The new record, or `None` after a deletion.
    pub(crate) now: Option<Record>,
}

/// The changes of one response, or only progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FeedItem {
    /// The changes, in order.
    pub(crate) changes: Vec<KeyEvent>,
    /// All changes up to here were delivered.
    pub(crate) revision: Revision,
}

/// The calls to KMS plugins for the seeds of one response. As `Shared`, it is `Sync` and `Debug`.
type SeedFetch = Shared<BoxFuture<'static, Result<(), StoreError>>>;

/// An open watch.
#[derive(Debug)]
pub(crate) struct Feed {
    requests: mpsc::Sender<WatchRequest>,
    responses: tonic::Streaming<WatchResponse>,
    client: Client,
    record: fn(&Client, KeyValue) -> Record,
    /// Changes of a revision whose other fragments are still to come.
    partial: Vec<KeyEvent>,
    /// A response that has left the stream and is not delivered yet.
    received: Option<(WatchResponse, Option<SeedFetch>)>,
}

impl Feed {
    /// Watches `range` for changes after `after`.
    pub(crate) async fn open(
        client: &Client,
        range: &KeyRange,
        after: Revision,
    ) -> Result<Self, StoreError> {
        Self::open_lingering(client, range, after, Duration::ZERO).await
    }

    /// Like `open`, but lets the store batch changes for `linger` after each response. etcd ignores
    /// this.
    pub(crate) async fn open_lingering(
        client: &Client,
        range: &KeyRange,
        after: Revision,
        linger: Duration,
    ) -> Result<Self, StoreError> {
        let (requests, queue) = mpsc::channel(WATCH_REQUEST_QUEUE_MAX);
        let create = WatchCreateRequest {
            key: client.stored_key(range.start()),
            range_end: client.stored_key(range.end()),
            start_revision: after.0 + 1,
            progress_notify: true,
            fragment: true,
            ..Default::default()
        };
        let create = watch_request::RequestUnion::CreateRequest(create);
        requests
            .try_send(WatchRequest { request_union: Some(create) })
            .map_err(|_| StoreError::Other("the watch's queue is full at its start".into()))?;
        let mut request = tonic::Request::new(ReceiverStream::new(queue));
        // Without a leader no event comes; better to fail and try another endpoint.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        if !linger.is_zero() {
            request.metadata_mut().insert(WATCH_LINGER_MS, (linger.as_millis() as u64).into());
        }
        let send = |link: Link| async move {
            let watches = WatchClient::new(link);
            watches.max_decoding_message_size(STORE_RESPONSE_BYTES_MAX).watch(request).await
        };
        let responses = client.members.call(send).await?;
        let (client, record) = (client.clone(), Client::record);
        Ok(Self { requests, responses, client, record, partial: Vec::new(), received: None })
    }

    /// For a reader that keeps no change: they are slices of the store's responses, not copies.
    pub(crate) fn without_copies(self) -> Self {
        Self { record: Client::borrowed_record, ..self }
    }

    /// Requests a progress notification.
    pub(crate) fn request_progress(&self) {
        let progress = watch_request::RequestUnion::ProgressRequest(WatchProgressRequest {});
        // A full queue means that requests are under way already.
        let _ = self.requests.try_send(WatchRequest { request_union: Some(progress) });
    }

    /// The next changes or progress. An error ends the feed.
    ///
    /// Cancel safe: the next call continues with the same response and the same call to a KMS plugin.
    pub(crate) async fn next(&mut self) -> Result<FeedItem, StoreError> {
        loop {
            if let Some((_, Some(seed_fetch))) = &self.received {
                seed_fetch.clone().await?;
            }
            if let Some((response, _)) = self.received.take()
                && let Some(item) = self.take(response)?
            {
                return Ok(item);
            }
            let Some(response) = self.responses.message().await? else {
                return Err(StoreError::Unavailable("the watch stream ended".into()));
            };
            if response.canceled || response.compact_revision > 0 {
                return Err(canceled(&response));
            }
            if response.created {
                continue;
            }
            let values = sealed(response.events.iter().filter_map(|event| event.kv.as_ref()));
            let seed_fetch = (!values.is_empty()).then(|| {
                let client = self.client.clone();
                async move { client.fetch_seeds(values).await }.boxed().shared()
            });
            self.received = Some((response, seed_fetch));
        }
    }

    /// Returns the revisions that this response completes, if any.
    fn take(&mut self, response: WatchResponse) -> Result<Option<FeedItem>, StoreError> {
        self.partial.reserve(response.events.len());
        for event in response.events {
            self.partial.push(self.change(event)?);
        }
        let Some(last) = self.partial.last().map(|last| last.revision) else {
            let revision = Revision(response.header.as_ref().map_or(0, |header| header.revision));
            return Ok(Some(FeedItem { changes: Vec::new(), revision }));
        };
        let whole = if response.fragment {
            self.partial.partition_point(|change| change.revision < last)
        } else {
            self.partial.len()
        };
        let rest = self.partial.split_off(whole);
        let changes = std::mem::replace(&mut self.partial, rest);
        // The header's revision may be ahead of the events, so the last event's is used.
        let revision = changes.last().map(|last| last.revision);
        Ok(revision.map(|revision| FeedItem { changes, revision }))
    }

    fn change(&self, event: Event) -> Result<KeyEvent, StoreError> {
        let removed = event.r#type() == EventType::Delete;
        let kv = event.kv.ok_or_else(|| StoreError::Other("an event without a key".into()))?;
        let revision = Revision(kv.mod_revision);
        if removed {
            return Ok(KeyEvent { revision, key: self.client.registry_key(&kv.key), now: None });
        }
        let now = (self.record)(&self.client, kv);
        Ok(KeyEvent { revision, key: now.key.clone(), now: Some(now) })
    }
}

fn canceled(response: &WatchResponse) -> StoreError {
    if response.compact_revision > 0 {
        return StoreError::Compacted;
    }
    StoreError::Other(format!("the watch was cancelled: {}", response.cancel_reason))
}
