//! Reads and writes keys.

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::lease_client::LeaseClient;
use kijabi_proto::mvccpb::KeyValue;

use crate::connection::Connection;
use crate::error::Error;
use crate::transport::Transport;

impl Connection {
    /// etcd's KV service. A response is as large as its range.
    pub fn kv(&self) -> KvClient<Transport> {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    /// A linearizable read of one key, with the store's header.
    pub async fn read(&self, key: &'static str) -> Result<pb::RangeResponse, Error> {
        self.call(self.kv().range(pb::RangeRequest { key: key.into(), ..Default::default() })).await
    }

    /// Reads the keys of a prefix in pages of `limit`, or at once for 0. Each page is current when it
    /// is read, so no compaction interrupts them.
    pub fn scan(&self, prefix: &str, limit: i64) -> BoxStream<'_, Result<KeyValue, Error>> {
        let first = pb::RangeRequest { limit, ..range_of(prefix) };
        let pages = stream::try_unfold(Some(first), move |request| async move {
            let Some(request) = request else { return Ok::<_, Error>(None) };
            let page = self.call(self.kv().range(request.clone())).await?;
            let rest = page.kvs.last().filter(|_| page.more).map(|last| pb::RangeRequest {
                key: [&last.key[..], &[0]].concat().into(),
                ..request
            });
            Ok(Some((stream::iter(page.kvs).map(Ok::<_, Error>), rest)))
        });
        pages.try_flatten().boxed()
    }

    /// A serializable read of a prefix, which needs no quorum.
    pub async fn below(&self, prefix: &str) -> Result<Vec<KeyValue>, Error> {
        let request = pb::RangeRequest { serializable: true, ..range_of(prefix) };
        Ok(self.call(self.kv().range(request)).await?.kvs)
    }

    /// A serializable read of one key.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        Ok(self.below(key).await?.into_iter().find(|pair| pair.key == key).map(|pair| pair.value))
    }

    /// `lease` is 0 for a key without one.
    pub async fn put(&self, key: &[u8], value: Vec<u8>, lease: i64) -> Result<(), Error> {
        let key = Bytes::copy_from_slice(key);
        let request = pb::PutRequest { key, value: value.into(), lease, ..Default::default() };
        self.call(self.kv().put(request)).await.map(drop)
    }

    /// Compare-and-swap on the mod revision, which is 0 for a missing key.
    pub async fn replace(
        &self,
        key: &'static str,
        revision: i64,
        value: Vec<u8>,
    ) -> Result<pb::TxnResponse, Error> {
        let unchanged = pb::Compare {
            key: key.into(),
            target: pb::compare::CompareTarget::Mod.into(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let request =
            pb::TxnRequest { compare: vec![unchanged], success: vec![put], failure: Vec::new() };
        self.call(self.kv().txn(request)).await
    }

    /// Deletes one key.
    pub async fn delete(&self, key: &str) -> Result<(), Error> {
        let request = pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        self.call(self.kv().delete_range(request)).await.map(drop)
    }

    /// Returns the new lease's id.
    pub async fn grant_lease(&self, ttl: i64) -> Result<i64, Error> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        Ok(self.call(LeaseClient::new(self.channel()).lease_grant(request)).await?.id)
    }
}

/// All keys that continue `prefix` with UTF-8, which has no byte 0xff.
fn range_of(prefix: &str) -> pb::RangeRequest {
    let range_end = [prefix.as_bytes(), &[0xff]].concat().into();
    pb::RangeRequest { key: prefix.to_owned().into(), range_end, ..Default::default() }
}
