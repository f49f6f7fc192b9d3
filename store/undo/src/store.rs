//! The running store, as far as a user with rights on one range of keys can see it.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kijabi_common::backoff::Backoff;
use kijabi_machine::KeyRange;
use kijabi_proto::EtcdError;
use kijabi_proto::etcdserverpb::{RangeRequest, RangeResponse};
use kijabi_store_client::{Client, Connection, Error};
use tonic::Code;

use crate::change::Content;

/// For a read whose cost depends on the number of keys or revisions.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(120);
const RECONNECT: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(2) };
const RECONNECTS_MAX: u32 = 10;
const PAGE_KEYS_MAX: usize = 512;
const PAGES_IN_FLIGHT_MAX: usize = 8;
/// A page asks for so many keys for each that the last one has settled.
const PAGE_GROWTH: usize = 4;

/// A key at some revision.
pub(crate) struct Record {
    pub(crate) content: Content,
    pub(crate) mod_revision: i64,
}

/// One range of keys of a running store.
pub struct Store {
    client: Client,
    pub(crate) member: Connection,
    /// As in a request.
    pub(crate) key: Bytes,
    pub(crate) range_end: Bytes,
    pub(crate) cluster_id: u64,
    /// The highest that it was seen to have.
    revision: i64,
}

impl Store {
    /// `member` is one of the client's. `key` and `range_end` are as in a request.
    pub async fn open(
        client: Client,
        member: Connection,
        key: Bytes,
        range_end: Bytes,
    ) -> anyhow::Result<Self> {
        ensure!(!KeyRange::of(&key, &range_end).is_empty(), "the range ends before it begins");
        let mut store = Self { client, member, key, range_end, cluster_id: 0, revision: 0 };
        store.cluster_id = store.touch(0).await?.header.unwrap_or_default().cluster_id;
        Ok(store)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        KeyRange::of(&self.key, &self.range_end).contains(key)
    }

    pub(crate) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let response = self.member.within(SCAN_TIMEOUT, self.member.kv().range(request)).await?;
        Ok(response.into_inner())
    }

    /// The record of each key at a revision. The keys are in their order.
    pub(crate) async fn records(
        &self,
        keys: &[Bytes],
        revision: i64,
    ) -> Result<Vec<Option<Record>>, Error> {
        let parts = stream::iter(keys.chunks(PAGE_KEYS_MAX)).map(|it| self.pages(it, revision));
        parts.buffered(PAGES_IN_FLIGHT_MAX).try_concat().await
    }

    /// Reads neighbours as one range. The pages shrink where many other keys lie between them.
    async fn pages(&self, keys: &[Bytes], revision: i64) -> Result<Vec<Option<Record>>, Error> {
        let mut records = Vec::with_capacity(keys.len());
        let mut size = keys.len();
        while records.len() < keys.len() {
            let wanted = &keys[records.len()..keys.len().min(records.len() + size)];
            // etcd counts all keys of a range, whatever the limit.
            let range_end = match wanted {
                [_, .., last] => [&last[..], &[0]].concat().into(),
                _ => Bytes::new(),
            };
            let request = RangeRequest {
                key: wanted[0].clone(),
                range_end,
                revision,
                limit: wanted.len() as i64,
                ..Default::default()
            };
            let RangeResponse { kvs, more, .. } = self.range(request).await?;
            let settled = match kvs.last().filter(|_| more) {
                Some(last) => wanted.partition_point(|it| *it <= last.key).max(1),
                None => wanted.len(),
            };
            records.extend(wanted[..settled].iter().map(|key| {
                let found = &kvs[kvs.binary_search_by(|it| it.key.cmp(key)).ok()?];
                Some(Record { content: Content::of(found), mod_revision: found.mod_revision })
            }));
            size = settled * PAGE_GROWTH;
        }
        Ok(records)
    }

    /// The cheapest linearizable read that the user may make.
    async fn touch(&self, revision: i64) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key: self.key.clone(),
            revision,
            count_only: true,
            ..Default::default()
        };
        self.member.call(self.member.kv().range(request)).await
    }

    /// The current revision. Fails if another store has taken this one's place.
    pub(crate) async fn head(&mut self) -> anyhow::Result<i64> {
        let header = self.touch(0).await?.header.unwrap_or_default();
        ensure!(
            header.cluster_id == self.cluster_id && header.revision >= self.revision,
            "{}: the store was restored or replaced meanwhile",
            self.member.url
        );
        self.revision = header.revision;
        Ok(header.revision)
    }

    /// The compacted revision, if the keys at `revision` and the events after it cannot all be read.
    pub(crate) async fn compacted_past(&self, revision: i64) -> Result<Option<i64>, Error> {
        match self.touch(revision).await {
            Err(Error::Compacted) => {
                self.member.compaction_after(self.key.clone(), revision).await.map(Some)
            }
            read => read.map(|_| None),
        }
    }

    /// Whether any key at `to` was written after `seen`, or there are not as many as at `from`.
    pub(crate) async fn differs(&self, seen: i64, from: i64, to: i64) -> Result<bool, Error> {
        let at = |revision| RangeRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            revision,
            ..Default::default()
        };
        let count = |revision| self.range(RangeRequest { count_only: true, ..at(revision) });
        if count(from).await?.count != count(to).await?.count {
            return Ok(true);
        }
        let newer =
            RangeRequest { min_mod_revision: seen + 1, keys_only: true, limit: 1, ..at(to) };
        Ok(!self.range(newer).await?.kvs.is_empty())
    }

    /// Turns to a member that works, or fails with the error if that would not help. Returns the
    /// current revision.
    pub(crate) async fn recover(&mut self, error: Error) -> anyhow::Result<i64> {
        if !is_transient(&error) {
            return Err(error.into());
        }
        let mut failure = anyhow::Error::from(error);
        for earlier in 0..RECONNECTS_MAX {
            tokio::time::sleep(RECONNECT.exact(earlier)).await;
            let Ok(member) = self.client.serving().await else { continue };
            self.member = member;
            match self.head().await {
                Err(error) if error.downcast_ref().is_some_and(is_transient) => failure = error,
                head => return head,
            }
        }
        Err(failure).context("no member of the store answers")
    }
}

/// Whether another attempt may succeed. A write that fails so may also have been applied.
pub(crate) fn is_transient(error: &Error) -> bool {
    let codes =
        [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown, Code::Internal];
    codes.into_iter().any(|it| error.has_code(it)) || error.is(EtcdError::TooManyRequests)
}
