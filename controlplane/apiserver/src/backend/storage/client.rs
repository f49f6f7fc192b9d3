//! The etcd client: reads and compare-and-swap writes.
//!
//! A failed comparison returns the current object from the same transaction, so the loser of a race
//! needs no second read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kijabi_common::backoff::Backoff;
use kijabi_model::version::Level;
use kijabi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kijabi_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseGrantResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, StatusRequest,
    StatusResponse, TxnRequest, TxnResponse, compare, request_op, response_op,
};
use kijabi_proto::mvccpb::KeyValue;
use kijabi_store_client::TlsFiles;
use tonic::{Code, Status};

use super::key::{ROOT, is_of};
use super::members::{Members, StoreOverride};
use super::sealing::sealed;
use super::{AUTHOR_KEY, Encryption, Key, KeyRange, Record, Revision, StoreError, author};
use crate::base::limits::{STORE_REQUEST_TIMEOUT, STORE_TRIES_MAX};

const RETRY: Backoff = Backoff { min: Duration::from_millis(25), max: Duration::from_millis(200) };
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// A client of the store. Cloning shares the connection.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(super) members: Arc<Members>,
    /// The stores of resources that are kept apart, by storage prefix.
    overrides: Arc<[(&'static str, Arc<Members>)]>,
    pub(super) encryption: Option<Arc<Encryption>>,
    /// The `--etcd-prefix` that replaces `/registry/`, if any.
    pub(super) root: Option<Arc<str>>,
    /// The API level, once it is known. It may be newer than this program.
    pub(crate) known_level: tokio::sync::watch::Sender<Option<Level>>,
}

/// The outcome of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cas {
    /// The write succeeded at this revision.
    Done(Revision),
    /// The comparison failed. This is the current record, if any.
    Changed(Option<Record>),
}

/// A part of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Page {
    /// The records, in key order.
    pub(crate) records: Vec<Record>,
    /// The revision the page was read at, or the current one.
    pub(crate) revision: Revision,
    /// How many records the range holds from the page's start on.
    pub(crate) count: i64,
}

impl Page {
    /// Whether the range holds more than this page.
    pub(crate) fn has_more(&self) -> bool {
        self.count > self.records.len() as i64
    }
}

impl Client {
    /// Prepares connections to `endpoints` (`http://host:port` or `unix:///path`). They are made
    /// when first used; none has to answer now. `overrides` name the stores of single resources.
    pub(crate) fn connect(
        endpoints: &[String],
        tls: &TlsFiles,
        overrides: &[StoreOverride],
    ) -> Result<Self, StoreError> {
        let overrides = overrides
            .iter()
            .map(|one| Ok((one.storage_prefix, Members::new(&one.endpoints, tls)?)))
            .collect::<Result<_, StoreError>>()?;
        let members = Members::new(endpoints, tls)?;
        let known_level = tokio::sync::watch::Sender::new(Some(Level::CURRENT));
        Ok(Self { members, overrides, encryption: None, root: None, known_level })
    }

    /// A client of the store that holds a resource. Reads and writes find that store by their key;
    /// watches, leases and compaction need this.
    #[must_use]
    pub(crate) fn for_resource(&self, storage_prefix: &str) -> Self {
        let found = self.overrides.iter().find(|(prefix, _)| *prefix == storage_prefix);
        let members = found.map_or(&self.members, |(_, members)| members).clone();
        Self { members, ..self.clone() }
    }

    /// A client for each store, the main one first.
    pub(crate) fn stores(&self) -> Vec<Self> {
        let others = self.overrides.iter().map(|(prefix, _)| self.for_resource(prefix));
        std::iter::once(self.clone()).chain(others).collect()
    }

    fn members_for(&self, key: &[u8]) -> &Members {
        let found = self.overrides.iter().find(|(prefix, _)| is_of(key, prefix));
        found.map_or(&*self.members, |(_, members)| members)
    }

    /// Enables encryption at rest.
    #[must_use]
    pub(crate) fn encrypted(self, encryption: Option<Arc<Encryption>>) -> Self {
        Self { encryption, ..self }
    }

    pub(crate) fn encryption(&self) -> Option<Arc<Encryption>> {
        self.encryption.clone()
    }

    /// Stores all keys under `prefix` instead of `/registry`.
    pub(crate) fn below(self, prefix: &str) -> Result<Self, StoreError> {
        let segments = prefix.split('/').filter(|segment| !segment.is_empty());
        let root = segments.fold("/".to_owned(), |root, segment| root + segment + "/");
        if root == ROOT {
            return Ok(self);
        }
        // Differs from Kubernetes: it binds encrypted objects to their whole key, and this would not.
        if self.encryption.is_some() {
            let why = "--etcd-prefix must be /registry when objects are encrypted at rest";
            return Err(StoreError::Other(why.into()));
        }
        Ok(Self { root: Some(root.into()), ..self })
    }

    /// Replaces `/registry/` with the configured prefix.
    pub(super) fn stored_key(&self, key: Bytes) -> Bytes {
        match (&self.root, key.strip_prefix(ROOT.as_bytes())) {
            (Some(root), Some(rest)) => [root.as_bytes(), rest].concat().into(),
            _ => key,
        }
    }

    /// Copies a stored key, replacing the configured prefix with `/registry/`.
    pub(super) fn registry_key(&self, key: &[u8]) -> Bytes {
        match self.root.as_ref().and_then(|root| key.strip_prefix(root.as_bytes())) {
            Some(rest) => [ROOT.as_bytes(), rest].concat().into(),
            None => Bytes::copy_from_slice(key),
        }
    }

    /// Copies and decrypts a key-value pair.
    pub(super) fn record(&self, kv: KeyValue) -> Record {
        // Slices of the whole response are copied: one small object must not keep a page alive.
        let (key, value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
        self.borrowed_record(KeyValue { key, value, ..kv })
    }

    /// Like `record`, without the copy, for a record that is dropped soon.
    pub(super) fn borrowed_record(&self, kv: KeyValue) -> Record {
        let (key, value) =
            (if self.root.is_some() { self.registry_key(&kv.key) } else { kv.key }, kv.value);
        let opened = self.encryption.as_ref().and_then(|one| one.open(&key, &value));
        let (value, is_stale) = opened.map_or((value, false), |one| (one.value, one.is_stale));
        let revision = Revision(kv.mod_revision);
        self.with_new_defaults(Record { key, value, revision, lease: kv.lease, is_stale })
    }

    fn page_of(&self, response: RangeResponse) -> Page {
        Page {
            revision: revision_of(response.header.as_ref()),
            count: response.count,
            records: response.kvs.into_iter().map(|kv| self.record(kv)).collect(),
        }
    }

    /// One object, as the store has it now, and the current revision.
    pub(crate) async fn get(&self, key: &Key) -> Result<(Option<Record>, Revision), StoreError> {
        let page = self.range(RangeRequest { key: key.bytes(), limit: 1, ..range() }).await?;
        Ok((page.records.into_iter().next(), page.revision))
    }

    /// The current revision.
    pub(crate) async fn current_revision(
        &self,
        range_of: &KeyRange,
    ) -> Result<Revision, StoreError> {
        let request = RangeRequest { key: range_of.probe(), limit: 1, ..range() };
        Ok(self.range(request).await?.revision)
    }

    /// An error unless the store can still be read `at` this revision.
    pub(crate) async fn check_not_compacted(
        &self,
        within: &KeyRange,
        at: Revision,
    ) -> Result<(), StoreError> {
        let request = RangeRequest { key: within.probe(), revision: at.0, ..range() };
        self.range(request).await.map(drop)
    }

    /// The highest mod revision of the existing keys. Expensive, because the store must sort.
    pub(crate) async fn latest_write(&self, within: &KeyRange) -> Result<Revision, StoreError> {
        let request = RangeRequest {
            key: within.start(),
            range_end: within.end(),
            limit: 1,
            keys_only: true,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Mod.into(),
            ..range()
        };
        let page = self.range(request).await?;
        Ok(page.records.first().map_or(Revision(0), |record| record.revision))
    }

    /// At most `limit` records of `within`, from `from` on, at revision `at` or now.
    pub(crate) async fn page(
        &self,
        within: &KeyRange,
        from: Bytes,
        limit: i64,
        at: Option<Revision>,
    ) -> Result<Page, StoreError> {
        let revision = at.unwrap_or_default().0;
        self.range(RangeRequest { key: from, range_end: within.end(), limit, revision, ..range() })
            .await
    }

    async fn range(&self, request: RangeRequest) -> Result<Page, StoreError> {
        let mut retries = RETRY.retries();
        for tries_left in (0..STORE_TRIES_MAX).rev() {
            match self.range_once(request.clone(), STORE_REQUEST_TIMEOUT).await {
                Ok(response) => {
                    self.fetch_seeds(sealed(response.kvs.iter())).await?;
                    return Ok(self.page_of(response));
                }
                Err(status) if tries_left == 0 || !is_unreachable(&status) => {
                    return Err(status.into());
                }
                // A read may be sent again, to another member if there is one.
                Err(_) => tokio::time::sleep(retries.failed()).await,
            }
        }
        Err(StoreError::Unavailable("the store was not asked".into()))
    }

    /// Writes `value` if nothing is there.
    pub(crate) async fn create(
        &self,
        key: &Key,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<Cas, StoreError> {
        self.replace(key, Revision(0), value, lease).await
    }

    /// Writes `value` if the object's last write was `expected` (0: there is no object).
    pub(crate) async fn replace(
        &self,
        key: &Key,
        expected: Revision,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<Cas, StoreError> {
        self.swap(key, vec![self.is_at(key, expected)], self.put(key, value, lease)?).await
    }

    /// Writes `value` if nothing is there and each parent is at its revision; only the
    /// latter gives `Changed(None)`. A parent in another store cannot be compared.
    pub(crate) async fn create_below(
        &self,
        parents: &[(Key, Revision)],
        key: &Key,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<Cas, StoreError> {
        let mut compare = vec![self.is_at(key, Revision(0))];
        for (parent, expected) in parents {
            if std::ptr::eq(self.members_for(&key.bytes()), self.members_for(&parent.bytes())) {
                compare.push(self.is_at(parent, *expected));
            }
        }
        self.swap(key, compare, self.put(key, value, lease)?).await
    }

    /// Creates objects of one resource atomically. Returns false if one already exists.
    pub(crate) async fn create_all(&self, objects: &[(Key, Vec<u8>)]) -> Result<bool, StoreError> {
        let Some((first, _)) = objects.first() else { return Ok(true) };
        let mut request = TxnRequest::default();
        for (key, value) in objects {
            request.compare.push(self.is_at(key, Revision(0)));
            request.success.push(RequestOp { request: Some(self.put(key, value.clone(), 0)?) });
        }
        Ok(self.send(first, &request).await?.succeeded)
    }

    fn put(
        &self,
        key: &Key,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<request_op::Request, StoreError> {
        let (key, value) = (self.stored_key(key.bytes()), self.seal(|| key.bytes(), value)?.into());
        Ok(request_op::Request::RequestPut(PutRequest { key, value, lease, ..Default::default() }))
    }

    fn is_at(&self, key: &Key, expected: Revision) -> Compare {
        Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Mod.into(),
            key: self.stored_key(key.bytes()),
            target_union: Some(compare::TargetUnion::ModRevision(expected.0)),
            ..Default::default()
        }
    }

    /// Removes the object if its last write was `expected`.
    pub(crate) async fn delete(&self, key: &Key, expected: Revision) -> Result<Cas, StoreError> {
        let delete = DeleteRangeRequest { key: self.stored_key(key.bytes()), ..Default::default() };
        let delete = request_op::Request::RequestDeleteRange(delete);
        self.swap(key, vec![self.is_at(key, expected)], delete).await
    }

    async fn swap(
        &self,
        key: &Key,
        compare: Vec<Compare>,
        write: request_op::Request,
    ) -> Result<Cas, StoreError> {
        let response = self.txn(key, compare, write).await?;
        if response.succeeded {
            return Ok(Cas::Done(revision_of(response.header.as_ref())));
        }
        let current = first_kv(response);
        self.fetch_seeds(sealed(current.iter())).await?;
        Ok(Cas::Changed(current.map(|kv| self.record(kv))))
    }

    /// Claims a compaction round. On failure, also returns the other server's claim.
    pub(super) async fn claim(
        &self,
        key: &Key,
        version: i64,
        value: String,
    ) -> Result<(bool, Option<KeyValue>, Revision), StoreError> {
        let unclaimed = Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Version.into(),
            key: key.bytes(),
            target_union: Some(compare::TargetUnion::Version(version)),
            ..Default::default()
        };
        let put = PutRequest { key: key.bytes(), value: value.into(), ..Default::default() };
        let response = self.txn(key, vec![unclaimed], request_op::Request::RequestPut(put)).await?;
        let revision = revision_of(response.header.as_ref());
        Ok((response.succeeded, first_kv(response), revision))
    }

    /// If `compare` holds, `write`; else read the key.
    async fn txn(
        &self,
        key: &Key,
        compare: Vec<Compare>,
        write: request_op::Request,
    ) -> Result<TxnResponse, StoreError> {
        let read = request_op::Request::RequestRange(RangeRequest {
            key: self.stored_key(key.bytes()),
            limit: 1,
            ..range()
        });
        let is_main = std::ptr::eq(self.members_for(&key.bytes()), &raw const *self.members);
        let note = author::note().filter(|_| is_main).map(|note| {
            let key = self.stored_key(Bytes::from_static(AUTHOR_KEY.as_bytes()));
            request_op::Request::RequestPut(PutRequest {
                key,
                value: note.into(),
                ..Default::default()
            })
        });
        let is_noted_delete =
            note.is_some() && matches!(write, request_op::Request::RequestDeleteRange(_));
        let writes = std::iter::once(write).chain(note);
        let mut request = TxnRequest {
            compare,
            success: writes.map(|write| RequestOp { request: Some(write) }).collect(),
            failure: vec![RequestOp { request: Some(read) }],
        };
        match self.send(key, &request).await {
            // A full store refuses the note, and deleting is how to make room.
            Err(StoreError::Other(text)) if is_noted_delete && text == NO_SPACE => {
                request.success.pop();
                self.send(key, &request).await
            }
            answer => answer,
        }
    }

    /// Sends a transaction to the store that holds `key`.
    async fn send(&self, key: &Key, request: &TxnRequest) -> Result<TxnResponse, StoreError> {
        let mut retries = RETRY.retries();
        for tries_left in (0..STORE_TRIES_MAX).rev() {
            let members = self.members_for(&key.bytes());
            match members.txn(request).await {
                Ok(response) => return Ok(response),
                Err(status) if tries_left == 0 || !was_not_sent(&status) => {
                    return Err(status.into());
                }
                Err(_) => tokio::time::sleep(retries.failed()).await,
            }
        }
        Err(StoreError::Unavailable("the store was not asked".into()))
    }

    /// Drops the history before `revision`.
    pub(crate) async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        let request = CompactionRequest { revision: revision.0, physical: false };
        self.call::<CompactionResponse>("/etcdserverpb.KV/Compact", &request).await.map(drop)
    }

    /// A new lease.
    pub(crate) async fn grant_lease(&self, ttl_seconds: i64) -> Result<i64, StoreError> {
        let request = LeaseGrantRequest { ttl: ttl_seconds, id: 0 };
        Ok(self.call::<LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &request).await?.id)
    }

    /// The store's version, such as `3.6.8`.
    pub(crate) async fn version(&self) -> Result<String, StoreError> {
        Ok(self.status().await?.version)
    }

    pub(super) async fn status(&self) -> Result<StatusResponse, StoreError> {
        self.call("/etcdserverpb.Maintenance/Status", &StatusRequest {}).await
    }

    async fn call<A: prost::Message + Default>(
        &self,
        path: &'static str,
        question: &impl prost::Message,
    ) -> Result<A, StoreError> {
        Ok(self.members.unary(path, question, STORE_REQUEST_TIMEOUT).await?)
    }

    /// Whether every store answers a linearizable read.
    pub(crate) async fn check_health(&self) -> Result<(), StoreError> {
        for store in self.stores() {
            let request = RangeRequest { key: Bytes::from_static(b"/registry/health"), ..range() };
            store.range_once(request, Duration::from_secs(2)).await?;
        }
        Ok(())
    }

    async fn range_once(
        &self,
        mut request: RangeRequest,
        limit: Duration,
    ) -> Result<RangeResponse, Status> {
        let members = self.members_for(&request.key);
        request.key = self.stored_key(request.key);
        request.range_end = self.stored_key(request.range_end);
        members.unary("/etcdserverpb.KV/Range", &request, limit).await
    }
}

/// Whether the member is unavailable, or its connection broke during the request.
fn is_unreachable(status: &Status) -> bool {
    status.code() == Code::Unavailable
        || status.code() == Code::Unknown && std::error::Error::source(status).is_some()
}

/// Whether a request failed before anything of it left this process. Only then may a write be sent
/// again: any other failure leaves open whether it happened.
fn was_not_sent(status: &tonic::Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

fn range() -> RangeRequest {
    RangeRequest::default()
}

fn revision_of(header: Option<&kijabi_proto::etcdserverpb::ResponseHeader>) -> Revision {
    Revision(header.map_or(0, |header| header.revision))
}

fn first_kv(response: TxnResponse) -> Option<KeyValue> {
    response.responses.into_iter().find_map(|op| match op.response {
        Some(response_op::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    })
}
