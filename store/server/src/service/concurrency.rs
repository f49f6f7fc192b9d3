//! The queue of keys behind locks and elections, like clientv3's `concurrency` package: the oldest
//! key under a prefix is the holder.
//!
//! All requests go through the KV service with the caller's metadata, so a lock grants no extra
//! permissions. A cancelled waiter deletes its key only if the create revision still matches; a
//! later key of the same name is another caller's.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use kijabi_common::tasks;
use kijabi_machine::KeyRange;
use kijabi_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kijabi_proto::etcdserverpb::kv_server::Kv as _;
use kijabi_proto::etcdserverpb::lease_server::Lease as _;
use kijabi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use kijabi_proto::etcdserverpb::response_op::Response as OpResponse;
use kijabi_proto::mvccpb::KeyValue;
use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::{EtcdError, etcdserverpb as pb};
use kijabi_store_base::limits::WATCH_CATCH_UP_REVISIONS_MAX;
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Status};

use super::admission::{Learner, admit};
use super::kv::KvService;
use super::lease::LeaseService;
use super::range::collect_message;
use crate::base::limits::LOCK_WAITERS_MAX;
use crate::hub::Hub;
use crate::maintenance::lessor;
use crate::store::Store;

/// The TTL of the lease granted when the caller gives none.
const SESSION_TTL_SECONDS: i64 = 60;

/// The dependencies shared by the Lock and Election services.
pub(crate) struct Concurrency {
    store: Store,
    kv: KvService,
    lease: LeaseService,
    hub: Arc<Hub>,
    waiters: Arc<Semaphore>,
}

/// A request's metadata and extensions, which carry its credentials.
#[derive(Clone)]
pub(super) struct CallContext {
    metadata: MetadataMap,
    extensions: Extensions,
}

/// A key in a queue. It is deleted on drop, unless it is [kept](Candidate::keep).
pub(super) struct Candidate {
    concurrency: Arc<Concurrency>,
    caller: CallContext,
    /// The key.
    pub(super) key: Bytes,
    /// Determines its position in the queue.
    pub(super) create_revision: i64,
    kept: bool,
}

/// Why a wait failed.
#[derive(Debug)]
pub(super) enum WaitError {
    /// The candidate's key was deleted, or its lease expired.
    KeyDeleted,
    Failed(Status),
}

impl From<Status> for WaitError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

/// Maps an error as etcd does: these services use an internal client there, which keeps the message
/// and loses the code.
// Differs from etcd: transient errors stay Unavailable, which clients retry.
pub(super) fn as_unknown(status: Status) -> Status {
    match status.code() {
        Code::Unavailable | Code::Unknown => status,
        _ => Status::unknown(status.message()),
    }
}

/// The key prefix of `name`: the name and a slash.
pub(super) fn prefix_of(name: &[u8]) -> Bytes {
    let mut prefix = BytesMut::with_capacity(name.len() + 1);
    prefix.put_slice(name);
    prefix.put_u8(b'/');
    prefix.freeze()
}

/// The range end for a `prefix` that ends with a slash.
pub(super) fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// The key of a lease under `prefix`.
pub(super) fn key_of(prefix: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let mut key = prefix.to_vec();
    key.extend_from_slice(format!("{sign}{:x}", lease.unsigned_abs()).as_bytes());
    key.into()
}

/// The range of the oldest key under `prefix`.
pub(super) fn oldest(prefix: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        key: Bytes::copy_from_slice(prefix),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// The range of one key.
pub(super) fn single(key: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: key.clone(), ..Default::default() }
}

/// Compares the create revision of `key`; 0 means that it does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// An operation of a transaction.
pub(super) fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// The keys that operation `index` of a transaction has read.
pub(super) fn range_result(response: &pb::TxnResponse, index: usize) -> &[KeyValue] {
    match response.responses.get(index).and_then(|op| op.response.as_ref()) {
        Some(OpResponse::ResponseRange(range)) => &range.kvs,
        _ => &[],
    }
}

/// The revision of a header.
pub(super) fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

// === impl CallContext ===

impl CallContext {
    /// Separates a request's context from its message.
    pub(super) fn split<T>(request: Request<T>) -> (Self, T) {
        let (metadata, extensions, message) = request.into_parts();
        (Self { metadata, extensions }, message)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }
}

// === impl Concurrency ===

impl Concurrency {
    pub(crate) fn new(store: Store, hub: Arc<Hub>) -> Arc<Self> {
        Arc::new(Self {
            kv: KvService::new(store.clone()),
            lease: LeaseService::new(store.clone()),
            store,
            hub,
            waiters: Arc::new(Semaphore::new(LOCK_WAITERS_MAX)),
        })
    }

    /// Admits a request, and separates its context.
    pub(super) fn admit<T>(&self, request: Request<T>) -> Result<(CallContext, T), Status> {
        admit(&self.store, request.metadata(), Learner::Denied)?;
        Ok(CallContext::split(request))
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    pub(super) fn hub(&self) -> &Arc<Hub> {
        &self.hub
    }

    pub(super) async fn range(
        &self,
        caller: &CallContext,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        collect_message(self.kv.range(caller.request(request)).await?).await
    }

    pub(super) async fn txn(
        &self,
        caller: &CallContext,
        request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        collect_message(self.kv.txn(caller.request(request)).await?).await
    }

    /// Returns `lease`, or grants a new one if it is 0.
    pub(super) async fn session(&self, caller: &CallContext, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let request = pb::LeaseGrantRequest { ttl: SESSION_TTL_SECONDS, id: 0 };
        Ok(self.lease.lease_grant(caller.request(request)).await?.into_inner().id)
    }

    /// Deletes `key` if its create revision still matches.
    pub(super) async fn delete(
        &self,
        caller: &CallContext,
        key: &Bytes,
        create_revision: i64,
    ) -> Result<pb::TxnResponse, Status> {
        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let request = pb::TxnRequest {
            compare: vec![created_at(key, create_revision)],
            success: vec![op(Op::RequestDeleteRange(delete))],
            failure: Vec::new(),
        };
        self.txn(caller, request).await
    }

    /// Takes ownership of a queued key.
    pub(super) fn candidate(
        self: &Arc<Self>,
        caller: &CallContext,
        key: Bytes,
        create_revision: i64,
    ) -> Candidate {
        Candidate {
            concurrency: Arc::clone(self),
            caller: caller.clone(),
            key,
            create_revision,
            kept: false,
        }
    }
}

// === impl Candidate ===

impl Candidate {
    /// Keeps the key, because the candidate is now the holder.
    pub(super) fn keep(mut self) {
        self.kept = true;
    }

    /// Waits until no key under `prefix` is older. It watches only its immediate predecessor, which
    /// avoids a thundering herd.
    pub(super) async fn wait_for_predecessors(&self, prefix: &[u8]) -> Result<(), WaitError> {
        let concurrency = &self.concurrency;
        let full = |_| Status::from(EtcdError::TooManyRequests);
        let _slot = Arc::clone(&concurrency.waiters).try_acquire_owned().map_err(full)?;
        let registration = concurrency.hub.register(0);
        registration.subscribe(KeyRange::One(&self.key));
        let mut watched: Option<Bytes> = None;
        loop {
            let older = pb::RangeRequest {
                sort_order: SortOrder::Descend.into(),
                max_create_revision: self.create_revision - 1,
                ..oldest(prefix)
            };
            let older = concurrency.range(&self.caller, older).await?;
            let Some(predecessor) = older.kvs.into_iter().next() else { return Ok(()) };
            registration.subscribe(KeyRange::One(&predecessor.key));
            if let Some(previous) = watched.replace(predecessor.key.clone()) {
                registration.unsubscribe(KeyRange::One(&previous));
            }
            // A deletion before the subscription is visible in the state, since events are
            // published after their writes.
            if !self.key_exists(&predecessor.key, predecessor.create_revision) {
                continue;
            }
            if !self.key_exists(&self.key, self.create_revision) && self.has_applied() {
                return Err(WaitError::KeyDeleted);
            }
            self.wait_for_delete(&registration, &predecessor.key).await?;
        }
    }

    /// Waits until `key` is deleted, or events were evicted and it must be read again.
    async fn wait_for_delete(
        &self,
        registration: &crate::hub::Registration,
        key: &[u8],
    ) -> Result<(), WaitError> {
        let stop = self.concurrency.store.streams();
        loop {
            tokio::select! {
                () = registration.woken() => {}
                () = stop.wait() => {
                    return Err(Status::from(EtcdError::Stopped).into());
                }
            }
            let fetched = registration.fetch(WATCH_CATCH_UP_REVISIONS_MAX);
            let events = fetched.revisions.iter().flat_map(|revision| &revision.events);
            let mut is_deleted = fetched.evicted_from.is_some();
            for event in events.filter(|event| event.r#type() == EventType::Delete) {
                let Some(kv) = &event.kv else { continue };
                if kv.key == self.key && kv.mod_revision > self.create_revision {
                    return Err(WaitError::KeyDeleted);
                }
                is_deleted |= kv.key == key;
            }
            if is_deleted {
                return Ok(());
            }
        }
    }

    /// Whether the local state has `key` with this create revision.
    fn key_exists(&self, key: &Bytes, create_revision: i64) -> bool {
        let (plan, state) = {
            let machine = self.concurrency.store.serializable().read();
            (machine.range(&single(key)), machine.state())
        };
        let response = plan.and_then(|plan| plan.fetch(&*state));
        // A failed read does not prove a deletion.
        response.map_or(true, |response| {
            response.kvs.first().is_some_and(|kv| kv.create_revision == create_revision)
        })
    }

    /// Whether this member has applied the candidate's key.
    fn has_applied(&self) -> bool {
        self.concurrency.store.serializable().read().revision() >= self.create_revision
    }

    /// Checks that the key still exists and its lease is alive. Returns the read's header.
    pub(super) async fn confirm(&self, lease: i64) -> Result<pb::ResponseHeader, WaitError> {
        let current = self.concurrency.range(&self.caller, single(&self.key)).await?;
        if current.kvs.first().is_none_or(|kv| kv.create_revision != self.create_revision) {
            return Err(WaitError::KeyDeleted);
        }
        if !lessor::is_alive(&self.concurrency.store, lease).await.map_err(Status::from)? {
            return Err(WaitError::KeyDeleted);
        }
        Ok(current.header.unwrap_or_default())
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        let (concurrency, caller) = (Arc::clone(&self.concurrency), self.caller.clone());
        let (key, create_revision) = (self.key.clone(), self.create_revision);
        tasks::spawn("leaving a queue", async move {
            // If this fails, the key expires with its lease.
            if let Err(status) = concurrency.delete(&caller, &key, create_revision).await {
                tracing::warn!(%status, "cannot delete the key of an abandoned lock");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_named_as_etcds_clients_name_them() {
        let prefix = prefix_of(b"lk");
        assert_eq!(prefix, "lk/");
        assert_eq!(prefix_end(&prefix), "lk0");
        assert_eq!(key_of(&prefix, 301), "lk/12d");
        assert_eq!(key_of(&prefix, -1), "lk/-1");
        assert_eq!(key_of(&prefix, i64::MIN), "lk/-8000000000000000");
    }

    #[test]
    fn only_transient_errors_keep_their_code() {
        let mapped = as_unknown(EtcdError::LeaseNotFound.into());
        assert_eq!(mapped.code(), Code::Unknown);
        assert_eq!(mapped.message(), "etcdserver: requested lease not found");
        assert_eq!(as_unknown(EtcdError::NoLeader.into()).code(), Code::Unavailable);
    }
}
